"""Computes all the time, for the seconds in its argument."""

import sys
import time


def build_csv(orders):
    seen, lines = [], []
    for number, customer in orders:
        if customer not in seen:
            seen.append(customer)
            lines.append(f"{number},{customer}")
    return "\n".join(lines)


def main():
    orders = [(number, f"customer {number}") for number in range(3000)]
    deadline = time.monotonic() + float(sys.argv[1])
    while time.monotonic() < deadline:
        build_csv(orders)


main()
