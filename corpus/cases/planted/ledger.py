"""Appends payments to a ledger."""

import json
import os
import random
from pathlib import Path

import clocks


def payment(number):
    return {"number": number, "from": random.randrange(900), "cents": random.randrange(90_000)}


def append(ledger, entry):
    ledger.write(json.dumps(entry) + "\n")
    ledger.flush()
    os.fsync(ledger.fileno())


number = 0
with Path("ledger.jsonl").open("w") as ledger:
    while clocks.running():
        number += 1
        entry = payment(number)
        with clocks.part("append"):
            append(ledger, entry)
clocks.report(f"{number} payments")
