"""Reads updates as the server pushes them."""

import socket
import sys

import clocks

with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as agency, clocks.part("wait"):
    while clocks.running() and agency.recv(1000):
        pass
clocks.report()
