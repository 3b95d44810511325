"""Reads length-prefixed strings from a binary file."""

from pathlib import Path

import clocks

Path("film.sub").write_bytes(
    b"".join(bytes([40 + n % 60]) + b"x" * (40 + n % 60) for n in range(4_000))
)


def read_text(file):
    length = file.read(1)
    if not length:
        return None
    return b"".join(file.read(1) for _ in range(length[0]))


def longest():
    best = b""
    with Path("film.sub").open("rb", buffering=0) as file:
        while (text := read_text(file)) is not None:
            best = max(best, text, key=len)
    return best


while clocks.running():
    with clocks.part("read_text"):
        longest()
clocks.report()
