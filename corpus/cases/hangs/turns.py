"""An idle pool. Only the worker that holds the lock waits for the queue."""

import queue
import threading

jobs, turn = queue.Queue(), threading.Lock()


def work():
    while True:
        with turn:
            job = jobs.get()
        job()


for _ in range(4):
    threading.Thread(target=work).start()
