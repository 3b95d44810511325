"""Keeps requesting some paths, all at once. Usage: client.py ADDRESS PATH..."""

import ast
import socket
import sys
import time

address = ast.literal_eval(sys.argv[1])
connections = {path: socket.create_connection(address) for path in sys.argv[2:]}
print("ready", flush=True)
while True:
    for path, connection in connections.items():
        connection.sendall(f"GET {path} HTTP/1.1\r\n\r\n".encode())
    for connection in connections.values():
        connection.recv(4096)
    time.sleep(0.05)
