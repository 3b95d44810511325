"""The code that shop_tests.py tests."""

import time


def backoff(attempt):
    time.sleep(2**attempt / 10)


def dedupe(rows):
    unique = []
    for row in rows:
        if row not in unique:
            unique.append(row)
    return unique
