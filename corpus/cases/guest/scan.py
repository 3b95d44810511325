"""Keeps reading a table that is as large as the machine's memory."""

import os
from pathlib import Path

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def checksum(table):
    return sum(table[::PAGE_BYTES])


def main():
    table = b"\1" * (os.sysconf("SC_PHYS_PAGES") * PAGE_BYTES)
    Path("loaded").touch()
    while True:
        checksum(table)


main()
