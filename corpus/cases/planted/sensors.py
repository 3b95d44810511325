"""Stores the readings of sensors in a database."""

import random
import sqlite3

import clocks

database = sqlite3.connect("readings.db")
database.execute("CREATE TABLE readings (sensor INTEGER, celsius REAL)")


def read_sensors():
    return [(sensor, random.gauss(20, 3)) for sensor in range(100)]


def store(readings):
    for reading in readings:
        database.execute("INSERT INTO readings VALUES (?, ?)", reading)
        database.commit()


while clocks.running():
    readings = read_sensors()
    with clocks.part("store"):
        store(readings)
clocks.report()
