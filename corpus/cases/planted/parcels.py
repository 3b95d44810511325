"""Generates parcel labels, one at a time."""

import hashlib

import clocks


def street(number):
    return "".join(sorted(f"{number} station road"))


def code(number):
    return hashlib.md5(str(number).encode()).hexdigest()[:8]


def postage(number):
    return round((number % 31) * 0.7 + 2.4, 2)


def label(number):
    return " ".join(reversed(f"{number:08d}"))


def weight(number):
    return sum(map(int, str(number * 7919)))


def zone(number):
    return number.bit_count() + len(bin(number))


number = 0
while clocks.running():
    with clocks.part("1000 labels"):
        for _ in range(1_000):
            number += 1
            for line in (street, code, postage, label, weight, zone):
                line(number)
clocks.report(f"{number} labels")
