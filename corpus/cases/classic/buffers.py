"""Allocates a new buffer for each frame, and computes much longer on a small one."""


def new_frame():
    return b"x" * 40_000_000


def checksum(frame):
    total = 0
    for byte in frame[:1_000_000]:
        total += byte
    return total


while True:
    checksum(new_frame())
