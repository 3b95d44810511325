"""Counts the paths in an access log that has some truncated lines."""

import random
import re
from collections import Counter

import clocks

LINE = re.compile(
    r'^(?P<host>\S+) "(?P<method>[A-Z]+) (?P<path>(?:/?[\w.-]+)*)/?" (?P<status>\d+)$'
)


def make_line(number):
    path = "/".join(random.choice(["shop", "cart", "images", "news"]) for _ in range(3))
    if number % 400 == 0:
        return f'10.0.0.{number % 250} "GET /static/fonts/opensans?'
    return f'10.0.0.{number % 250} "GET /{path}/{number}" 200'


def parse(line):
    found = LINE.match(line)
    return found["path"] if found else None


while clocks.running():
    lines = [make_line(number) for number in range(2_000)]
    with clocks.part("parse"):
        paths = Counter(map(parse, lines))
    top = paths.most_common(10)
clocks.report()
