"""Prices shopping carts from a JSON price list."""

import json
import random

import clocks

PRICES = json.dumps(
    {f"article {n}": {"net": n / 7, "tax": 0.19, "stock": n % 50} for n in range(3_000)}
)


def price_of(article):
    entry = json.loads(PRICES)[article]
    return entry["net"] * (1 + entry["tax"])


def total(cart):
    return sum(price_of(article) for article in cart)


while clocks.running():
    cart = [f"article {random.randrange(3_000)}" for _ in range(5)]
    with clocks.part("price_of"):
        total(cart)
clocks.report()
