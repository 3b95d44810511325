"""Hands batches of events to a C library, which compresses them on a thread of its own."""

import ctypes
import json
import time

pack = ctypes.CDLL("../bin/_pack.so")


def encode_events():
    return json.dumps([{"n": n, "text": str(n)} for n in range(1000)])


def produce():
    for _ in range(3000):
        encode_events()
        pack.submit()
        time.sleep(0.03)


pack.start()
produce()
