"""Renders pages for visitors and keeps the latest."""

import functools
import random
import time

import clocks


@functools.lru_cache(maxsize=200)
def page(number):
    return f"<p>page {number}</p>" * 5_000


while clocks.running():
    with clocks.part("page"):
        page(random.randrange(1_000))
    time.sleep(0.005)
clocks.report()
