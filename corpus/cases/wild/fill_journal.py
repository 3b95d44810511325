"""Hours of a load test in seconds: posts orders to WireMock until its heap is nearly full."""

import http.client
import json
import time
from pathlib import Path

MIN_ORDERS, MAX_ORDERS = 3000, 20000
STALL_SECONDS = 0.04

order = json.dumps(
    [{"item": f"article {n}", "count": n, "cents": 499} for n in range(100)], separators=(",", ":")
)
Path("order.json").write_text(order)
connection, stalls = http.client.HTTPConnection("127.0.0.1", 8000), []
for n in range(MAX_ORDERS):
    started = time.monotonic()
    connection.request("POST", "/orders", order, {"Content-Type": "application/json"})
    connection.getresponse().read()
    if time.monotonic() - started > STALL_SECONDS:
        stalls.append(n)
    if n > MIN_ORDERS and sum(n - stall < 60 for stall in stalls) >= 5:
        break
