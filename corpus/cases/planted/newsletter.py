"""Merges lists of subscribers into one without duplicates."""

import random

import clocks


def read_lists(count):
    return [
        [f"user{random.randrange(20_000)}@example.org" for _ in range(1_500)] for _ in range(count)
    ]


def merge(lists):
    merged = []
    for addresses in lists:
        for address in addresses:
            if address not in merged:
                merged.append(address)
    return merged


while clocks.running():
    lists = read_lists(4)
    with clocks.part("merge"):
        recipients = merge(lists)
clocks.report()
