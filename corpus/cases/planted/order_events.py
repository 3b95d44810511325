"""Prints order events, which another program collects."""

import json
import random
import subprocess
import sys

import clocks

collector = subprocess.Popen(
    [sys.executable, "-c", "import sys, time\nfor line in sys.stdin: time.sleep(0.002)"],
    stdin=subprocess.PIPE,
)


def tell(event):
    collector.stdin.write(json.dumps(event).encode() + b"\n")
    collector.stdin.flush()


number = 0
while clocks.running():
    number += 1
    event = {"order": number, "state": "paid", "items": [random.randrange(900) for _ in range(40)]}
    with clocks.part("tell"):
        tell(event)
collector.kill()
clocks.report(f"{number} events")
