"""Sends data without a pause, to the host and port in its arguments."""

import socket
import sys

with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as connection:
    while True:
        connection.sendall(bytes(1 << 16))
