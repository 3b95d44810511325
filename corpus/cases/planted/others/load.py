"""Closed-loop clients: each sends a request, waits for the response, and pauses.

SECONDS PORT CLIENTS PAUSE REQUEST...
"""

import random
import socket
import sys
import threading
import time
from contextlib import suppress

END = time.monotonic() + float(sys.argv[1])
PORT, CLIENTS, PAUSE = int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
REQUESTS = [request.encode() for request in sys.argv[5:]]
waits = []


def connect():
    while True:
        try:
            return socket.create_connection(("127.0.0.1", PORT))
        except ConnectionRefusedError:
            time.sleep(0.1)


def client():
    while time.monotonic() < END:
        with connect() as server, suppress(ConnectionError):
            while time.monotonic() < END:
                begun = time.monotonic()
                server.sendall(random.choice(REQUESTS))
                if not server.recv(65536):
                    break
                waits.append(time.monotonic() - begun)
                time.sleep(PAUSE)


for _ in range(CLIENTS):
    threading.Thread(target=client, daemon=True).start()
time.sleep(max(END - time.monotonic(), 0))
waits.sort()
if waits:
    middle, late = waits[len(waits) // 2], waits[len(waits) * 99 // 100]
    print(f"{len(waits)} answers, p50 {middle:.4f} s, p99 {late:.4f} s")
