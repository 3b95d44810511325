"""Two programs share a file: inbox.py back-up, and inbox.py deliver"""

import fcntl
import sys
import time
from pathlib import Path


def back_up():
    with Path("mailbox").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        time.sleep(0.5)  # Uploads it.
    time.sleep(0.005)


def deliver():
    with Path("mailbox").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write("Hello\n")


action = {"back-up": back_up, "deliver": deliver}[sys.argv[1]]
while True:
    action()
