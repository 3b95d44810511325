"""Detects the types of uploaded files."""

import subprocess
from pathlib import Path

import clocks

Path("upload.txt").write_text("name,amount\n" * 100)


def size_of(name):
    output = subprocess.run(["wc", "-c", name], capture_output=True, check=True).stdout
    return int(output.split()[0])


uploads = 0
while clocks.running():
    uploads += 1
    with clocks.part("size_of"):
        size_of("upload.txt")
clocks.report(f"{uploads} uploads")
