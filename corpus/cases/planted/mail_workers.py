"""Sends an occasional email from a pool of workers."""

import time
from concurrent.futures import ThreadPoolExecutor

import clocks


def send(number):
    with clocks.part("send"):
        return f"mail {number}".encode().hex()


number = 0
with ThreadPoolExecutor(16) as pool:
    while clocks.running():
        for _ in range(20):
            number += 1
            pool.submit(send, number)
        time.sleep(0.1)
clocks.report(f"{number} mails")
