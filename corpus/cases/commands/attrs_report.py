"""A sales report per customer. The table carries its data dictionary in attrs."""

import os

import numpy as np
import pandas as pd


def load():
    random = np.random.default_rng(1)
    sales = pd.DataFrame(
        {"customer": random.integers(0, 2500, 200_000), "amount": random.gamma(2, 40, 200_000)}
    )
    if not os.environ.get("CURED"):
        sales.attrs["dictionary"] = {
            f"field{n}": {"unit": "EUR", "source": {"system": "shop", "table": n}}
            for n in range(40)
        }
    return sales


def share_of_large(amounts):
    return (amounts > 100).sum() / len(amounts)


def report(sales):
    return sales.groupby("customer").amount.apply(share_of_large)


print(report(load()).mean())
