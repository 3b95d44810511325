"""Exports invoices as CSV in a loop."""

import random

import clocks


class Export:
    def __init__(self):
        self.text = "number,customer,amount\n"

    def add(self, number, customer, amount):
        self.text += f"{number},{customer},{amount:.2f}\n"


def invoices(count):
    for number in range(count):
        yield number, f"customer {number % 700}", random.uniform(5, 900)


while clocks.running():
    rows = list(invoices(12_000))
    export = Export()
    with clocks.part("add"):
        for row in rows:
            export.add(*row)
clocks.report()
