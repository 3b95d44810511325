"""Writes and syncs one file again and again, for the seconds in its argument."""

import os
import sys
import time

BLOCK = os.urandom(16 << 20)


def write_archive(descriptor):
    os.pwrite(descriptor, BLOCK, 0)
    os.fsync(descriptor)


def main():
    descriptor = os.open("archive.tmp", os.O_WRONLY | os.O_CREAT)
    deadline = time.monotonic() + float(sys.argv[1])
    while time.monotonic() < deadline:
        write_archive(descriptor)


main()
