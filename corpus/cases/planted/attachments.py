"""Stores email attachments and tracks their sizes."""

import os
import time
from pathlib import Path

import clocks

stored = {}


def store(name, content):
    file = os.open(name, os.O_CREAT | os.O_WRONLY)
    stored[name] = os.write(file, content)


number = 0
while clocks.running():
    number += 1
    store(f"mail{number % 50}-{number}.bin", b"x" * 2_000)
    time.sleep(0.04)
clocks.report(f"{len(list(Path('/proc/self/fd').iterdir()))} open files at the end")
