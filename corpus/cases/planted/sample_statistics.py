"""Computes many statistics of random samples."""

import random
from itertools import pairwise

import clocks


def mean(values):
    total = 0.0
    for value in values:
        total += value
    return total / len(values)


def spread(values):
    low = high = values[0]
    for value in values:
        low, high = min(low, value), max(high, value)
    return high - low


def energy(values):
    total = 0.0
    for value in values:
        total += value * value
    return total


def crossings(values):
    count, last = 0, 0.5
    for value in values:
        count += (value > 0.5) != (last > 0.5)
        last = value
    return count


def longest_rise(values):
    best = run = 0
    for one, two in pairwise(values):
        run = run + 1 if two > one else 0
        best = max(best, run)
    return best


def histogram(values):
    boxes = [0] * 10
    for value in values:
        boxes[int(value * 10)] += 1
    return boxes


def smooth(values):
    result, last = [], 0.0
    for value in values:
        last = last * 0.9 + value * 0.1
        result.append(last)
    return result


def sums(values):
    total, result = 0.0, []
    for value in values:
        total += value
        result.append(total)
    return result


def peaks(values):
    return [n for n in range(1, len(values) - 1) if values[n - 1] < values[n] > values[n + 1]]


def ranks(values):
    order = sorted(range(len(values)), key=values.__getitem__)
    return order[: len(order) // 2]


def digits(values):
    return [int(value * 1_000) % 10 for value in values]


def differences(values):
    return [abs(one - two) for one, two in pairwise(values)]


def alternate(values):
    total, sign = 0.0, 1
    for value in values:
        total, sign = total + sign * value, -sign
    return total


def above(values):
    return {n: value for n, value in enumerate(values) if value > 0.3}


FIGURES = {
    mean: 5, spread: 1, energy: 4, crossings: 3, longest_rise: 2, histogram: 2, smooth: 3,
    sums: 3, peaks: 2, ranks: 1, digits: 2, differences: 2, alternate: 3, above: 3,
}  # fmt: skip
samples = [random.random() for _ in range(2_000)]
while clocks.running():
    for figure, times in FIGURES.items():
        with clocks.part(figure.__name__):
            for _ in range(times):
                figure(samples)
clocks.report()
