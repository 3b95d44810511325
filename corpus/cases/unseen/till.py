"""Logs about 15 payments per second, for 100 seconds."""

import json
import random
import time
from pathlib import Path

random.seed(3)
with Path("payments.log").open("a") as log:
    for number in range(1500):
        items = [f"article {random.randrange(900)}" for _ in range(random.randrange(1, 20))]
        payment = {"id": number, "items": items, "time": int(1000 * time.time())}
        print(json.dumps(payment), file=log, flush=True)
        time.sleep(random.expovariate(15))
