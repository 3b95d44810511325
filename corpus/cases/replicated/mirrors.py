"""mirrors.py [stuck]: a primary on port 8000 streams updates to two mirrors, on 8001 and 8002.

With "stuck", the second mirror deadlocks after three seconds.
"""

import os
import socket
import sys
import threading
import time

listeners = [socket.create_server(("127.0.0.1", port)) for port in (8000, 8001, 8002)]
compaction = threading.Lock()


def compact():
    with compaction, compaction:
        pass


def mirror(listener, compacts_at):
    connection, _ = listener.accept()
    while connection.recv(65536):
        connection.sendall(b"\xfe")
        if time.monotonic() > compacts_at:
            compact()


def read_acknowledgments(connection):
    while connection.recv(65536):
        pass


def primary(_listener):
    peers = [socket.create_connection(("127.0.0.1", port)) for port in (8001, 8002)]
    for peer in peers:
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        threading.Thread(target=read_acknowledgments, args=(peer,)).start()
    while True:
        for peer in peers:
            peer.sendall(b"\xfe" * 500)
        time.sleep(0.02)


def start(member, function, *arguments):
    if os.fork() == 0:
        for other in set(listeners) - {listeners[member]}:
            other.close()
        function(listeners[member], *arguments)
        os._exit(0)


start(0, primary)
start(1, mirror, float("inf"))
start(2, mirror, time.monotonic() + 3 if "stuck" in sys.argv else float("inf"))
for listener in listeners:
    listener.close()
os.wait()
