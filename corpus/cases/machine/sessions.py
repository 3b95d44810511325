"""Keeps about 40 MB more each second, for the seconds in its argument."""

import sys
import time

SESSIONS = {}


def remember(count):
    for number in range(count):
        SESSIONS[len(SESSIONS)] = f"{number:>4000}"


def main():
    deadline = time.monotonic() + float(sys.argv[1])
    while time.monotonic() < deadline:
        remember(1000)
        time.sleep(0.08)


main()
