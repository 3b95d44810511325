"""Resolves the host names of a page's visitors."""

import random
import socket
import sys

import clocks

SERVER = ("127.0.0.1", int(sys.argv[2]))


def resolve(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(0.5)
        for _ in range(3):
            asker.sendto(address.encode(), SERVER)
            try:
                return asker.recv(200).decode()
            except TimeoutError:
                continue
    return address


names = []
while clocks.running():
    visitors = [f"10.0.{random.randrange(9)}.{n}" for n in range(4)]
    with clocks.part("resolve"):
        names = [resolve(address) for address in visitors]
    names.sort()
clocks.report()
