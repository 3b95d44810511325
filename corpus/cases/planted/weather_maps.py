"""Draws weather maps and caches them, because many are requested twice."""

import random
import resource
import time

import clocks

maps = {}


def draw(place):
    return bytes(random.choices(range(256), k=2_000)) * 100


def weather_map(place):
    if place not in maps:
        maps[place] = draw(place)
    return maps[place]


while clocks.running():
    weather_map((round(random.uniform(47, 55), 4), round(random.uniform(6, 15), 4)))
    time.sleep(0.01)
peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
clocks.report(f"{peak / 1024:.0f} MiB at the end")
