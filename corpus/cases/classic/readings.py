"""Saves a reading ten times a second, and keeps every file open."""

import os
import time
from contextlib import suppress

files = []
while True:
    with suppress(OSError):
        files.append(os.open(f"reading-{len(files)}", os.O_CREAT))
    time.sleep(0.1)
