"""Reads documents and builds an index entry for each."""

import csv
import hashlib
import io
import json
import random
import zlib
from collections import Counter
from itertools import pairwise
from pathlib import Path

import clocks

WORDS = [f"word{n}" for n in range(3_000)]
for number in range(20):
    Path(f"{number}.txt").write_text(" ".join(random.choices(WORDS, k=6_000)))


def read(name):
    return Path(name).read_text()


def words(text):
    return text.split()


def frequent(words):
    return Counter(words[:3_000]).most_common(20)


def checksum(text):
    return hashlib.sha256(text.encode() * 5).hexdigest()


def packed(text):
    return len(zlib.compress(text.encode()[:6_000], 6))


def alphabet(words):
    return sorted(words[:1_800])


def as_json(words):
    return len(json.dumps(words[:5_000]))


def as_table(words):
    table = io.StringIO()
    csv.writer(table).writerows(pairwise(words[:800]))
    return table.tell()


def initials(words):
    return {word[:5] for word in words[:4_000]}


def lengths(words):
    return sum(len(word) for word in words)


def upper(text):
    return text.upper().title().count("WORD")


def lines(words):
    return "\n".join(" ".join(words[n : n + 4]) for n in range(0, len(words), 4))


STEPS = {
    "text": (checksum, packed, upper),
    "words": (frequent, alphabet, as_json, as_table, initials, lengths, lines),
}
while clocks.running():
    for number in range(20):
        with clocks.part("read"):
            text = read(f"{number}.txt")
        with clocks.part("words"):
            parts = {"text": text, "words": words(text)}
        for of, steps in STEPS.items():
            for step in steps:
                with clocks.part(step.__name__):
                    step(parts[of])
clocks.report()
