"""Keeps the players of a game sorted by score."""

import random

import clocks

players = [{"name": f"player {n}", "points": random.random()} for n in range(30_000)]


def add(name, points):
    players.append({"name": name, "points": points})
    players.sort(key=lambda player: player["points"])
    players.pop(0)


def rank(points):
    return sum(1 for player in players[-2_000:] if player["points"] > points)


number = 0
while clocks.running():
    number += 1
    points = random.random()
    with clocks.part("add"):
        add(f"guest {number}", points)
    rank(points)
clocks.report()
