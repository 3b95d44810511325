"""Computes three different things in three threads."""

import threading


def score():
    total = 0
    while True:
        total = (total * 31 + 7) % 1000003


def rank():
    while True:
        sorted(-number for number in range(1000))


def spell():
    while True:
        "".join(str(number) for number in range(1000))


for job in score, rank, spell:
    threading.Thread(target=job).start()
