"""remember keeps sessions for ever. render makes far more garbage, and frees it."""

import json
import time


class Session:
    def __init__(self, number):
        self.id = number
        self.token = f"{number:0200d}"
        self.cart = [number, number + 1]


SESSIONS = {}
CATALOG = [{"n": number, "t": str(number)} for number in range(200_000)]  # large, but constant


def remember(number):
    SESSIONS[number] = Session(number)


def render():
    return len(json.dumps([{"row": row, "text": "x" * 200 + str(row)} for row in range(20_000)]))


for batch in range(600):
    started = time.monotonic()
    for offset in range(1500):
        remember(1500 * batch + offset)
    render()
    time.sleep(max(0, started + 0.1 - time.monotonic()))
