"""Runs two functions in turns: ``phases.py SECONDS_OF_PARSE SECONDS_OF_RENDER``."""

import json
import sys
import time
from pathlib import Path


def parse():
    for number in range(20_000):
        int(str(number))


def render():
    for number in range(20_000):
        str(number).center(12)


began = []
while True:
    for function, seconds in zip((parse, render), map(float, sys.argv[1:]), strict=True):
        began.append(time.monotonic())
        Path("clocks.json").write_text(json.dumps({"phases_began": began}))
        while time.monotonic() < began[-1] + seconds:
            function()
