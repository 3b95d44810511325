"""Plans tours over a large road map that stays in memory."""

import gc
import random

import clocks

roads = {n: [(n + step, {"km": step}) for step in (1, 7, 31)] for n in range(150_000)}


def plan(start):
    tour, place = [], start
    for _ in range(3_000):
        place, road = random.choice(roads[place % 150_000])
        tour.append((place, road["km"]))
    return tour


def clean_up():
    # Tours are large: free their memory immediately.
    gc.collect()


while clocks.running():
    for start in range(5):
        plan(start)
    with clocks.part("clean_up"):
        clean_up()
clocks.report()
