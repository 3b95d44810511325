"""A cache that takes all memory but 3%, and shrinks when other programs need more."""

import mmap
import time
from pathlib import Path

BLOCK_BYTES = 4 << 20


def available_share():
    sizes = dict(line.split()[:2] for line in Path("/proc/meminfo").read_text().splitlines())
    return int(sizes["MemAvailable:"]) / int(sizes["MemTotal:"])


def main():
    blocks = []
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE
    while True:
        share = available_share()
        if share > 0.04:
            blocks.append(mmap.mmap(-1, BLOCK_BYTES, flags))
        elif share < 0.03 and blocks:
            blocks.pop().close()
        else:
            time.sleep(0.02)


main()
