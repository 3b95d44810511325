"""Writes what Datasette and pypiserver serve."""

import sqlite3
from pathlib import Path

COLUMNS = [f"answer_{letter}" for letter in "abcdefghijkl"]

database = sqlite3.connect("../survey.db")
with database:
    database.execute(
        f"create table replies (id integer primary key, {' text, '.join(COLUMNS)} text)"
    )
    database.executemany(
        f"insert into replies values (?{', ?' * len(COLUMNS)})",
        (
            [n] + [f"choice {n * 7919 % (50 + k)}" for k in range(len(COLUMNS))]
            for n in range(15000)
        ),
    )
database.close()

packages = Path("../packages")
packages.mkdir()
for n in range(2500):
    (packages / f"lib{n}-1.0.tar.gz").write_text(str(n))
