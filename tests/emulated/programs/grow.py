"""Keeps 10 MB more every second."""

import time

cache = []
print("ready", flush=True)
while True:
    cache.append(b"x" * 1_000_000)
    time.sleep(0.1)
