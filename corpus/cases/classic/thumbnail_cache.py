"""Keeps 10 MB more every second."""

import time

THUMBNAILS = []

while True:
    THUMBNAILS.append(b"x" * 1_000_000)
    time.sleep(0.1)
