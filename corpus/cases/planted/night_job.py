"""Checks once per second whether it is time for the nightly job."""

import time
from datetime import datetime

import clocks


def is_due(now):
    return (now.hour, now.minute, now.second) == (3, 0, 0)


while clocks.running():
    if is_due(datetime.now()):
        print("time for the nightly job")
    time.sleep(1)
clocks.report()
