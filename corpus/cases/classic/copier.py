"""Copies blocks in one thread, while another one computes."""

import os
import threading


def compute():
    total = 0
    while True:
        total = (total * 31 + 7) % 1000003


def copy_blocks():
    source, target = os.open("/dev/zero", os.O_RDONLY), os.open("/dev/null", os.O_WRONLY)
    while True:
        os.write(target, os.read(source, 65536))


threading.Thread(target=compute, daemon=True).start()
copy_blocks()
