"""Reads or writes random blocks of a file that the page cache does not hold: archive.py ACTION"""

import mmap
import os
import random
import sys

file = os.open("../records.bin", os.O_RDWR | os.O_DIRECT)
block = mmap.mmap(-1, 1 << 20)


def read_block(number):
    os.preadv(file, [block], number * len(block))


def write_block(number):
    os.pwrite(file, block, number * len(block))


action = {"read": read_block, "write": write_block}[sys.argv[1]]
while True:
    action(random.randrange(256))
