"""Hands lines to an uploader through a bounded queue."""

import queue
import threading
import time

lines = queue.Queue(10)


def upload():
    while lines.get():
        time.sleep(0.02)


def read_lines():
    for number in range(10_000):
        lines.put(f"line {number}")


threading.Thread(target=upload, daemon=True).start()
read_lines()
