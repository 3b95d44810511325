"""client.py PORT write|read: sends one request after another to store.cpp, until that is gone."""

import socket
import sys

request = bytes([1 if sys.argv[2] == "write" else 2]) + b"\xfe" * 15
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as connection:
    while connection.send(request) and connection.recv(24, socket.MSG_WAITALL):
        pass
