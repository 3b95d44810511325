"""Sells tickets in eight threads; each sale is written to a journal."""

import os
import threading
from pathlib import Path

import clocks

lock = threading.Lock()
left = 10_000_000


def sell(journal, buyer):
    global left
    with lock:
        left -= 1
        journal.write(f"{buyer} {left}\n".encode())
        os.fsync(journal.fileno())


def seller(name):
    with Path("journal").open("ab", buffering=0) as journal:
        while clocks.running():
            order = sum(n * n for n in range(2_000))
            with clocks.part("sell"):
                sell(journal, f"{name}-{order}")


threads = [threading.Thread(target=seller, args=(f"seller{n}",)) for n in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
clocks.report()
