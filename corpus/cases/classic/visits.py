"""Two programs share an SQLite database: visits.py import, and visits.py count"""

import sqlite3
import sys
import time

database = sqlite3.connect("visits.db", timeout=60, isolation_level=None)
database.execute("pragma synchronous = off")
database.execute("create table if not exists visits (time)")


def import_batch():
    database.execute("begin immediate")
    time.sleep(1)  # Downloads the batch.
    database.execute("commit")
    time.sleep(0.02)


def count_visit():
    database.execute("insert into visits values (?)", [time.time()])


action = {"import": import_batch, "count": count_visit}[sys.argv[1]]
while True:
    action()
