"""Computes and sleeps in turns."""

import time


def compute() -> None:
    total = 0
    for number in range(100_000):
        total += number * number % 7 * number % 11 * number % 13  # computes


def rest() -> None:
    time.sleep(0.02)  # rests


def work() -> None:
    compute()
    rest()


print("ready", flush=True)
while True:
    work()
