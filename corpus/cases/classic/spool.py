"""Numbers each new file by listing its directory again."""

import os
from pathlib import Path


def next_number():
    return len(os.listdir("spool"))  # noqa: PTH208


Path("spool").mkdir()
for number in range(5000):
    Path(f"spool/{number}").touch()
while True:
    Path(f"spool/{next_number()}").touch()
