"""Computes without a pause, in one process for each CPU."""

import os
import zlib

for _ in range(os.cpu_count() - 1):
    if not os.fork():
        break
block = bytes(1 << 20)
while True:
    zlib.crc32(block)
