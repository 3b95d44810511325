"""Fifty processes of ten threads each, which wake up about every two seconds for a little work."""

import multiprocessing
import random
import threading
import time

PROCESSES, THREADS = 50, 10


def poll() -> None:
    while True:
        time.sleep(1 + 2 * random.random())
        sorted(range(10_000), reverse=True)


def run_worker() -> None:
    for _ in range(THREADS - 1):
        threading.Thread(target=poll).start()
    poll()


for _ in range(PROCESSES - 1):
    multiprocessing.get_context("fork").Process(target=run_worker).start()
run_worker()
