"""Counts events, each in a thread of its own."""

import threading
from collections import Counter

counts = Counter()


def notify(event):
    thread = threading.Thread(target=counts.update, args=([event % 10],))
    thread.start()
    thread.join()


for event in range(10_000_000):
    notify(event)
