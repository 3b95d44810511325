"""Handles queued messages, and logs them if debugging is enabled."""

import logging
import random

import clocks

logging.basicConfig(level=logging.INFO)
log = logging.getLogger("messages")


def receive():
    return {"id": random.random(), "items": [{"sku": n, "count": n % 7} for n in range(300)]}


def handle(message):
    log.debug(f"handling {message}")
    return sum(item["count"] for item in message["items"])


while clocks.running():
    batch = [receive() for _ in range(20)]
    with clocks.part("handle"):
        for message in batch:
            handle(message)
clocks.report()
