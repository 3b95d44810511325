"""Makes local servers look like another host, about 0.5 ms away.

Arguments: NAMESPACE ADDRESS PORT:LOCAL_PORT...

It listens in a network namespace and forwards with splice(), so a tracer cannot follow a call to
its server.
"""

import ctypes
import os
import socket
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

ONE_WAY_SECONDS = 0.00015


def enter(namespace_file):
    if ctypes.CDLL(None).setns(namespace_file.fileno(), 0):
        sys.exit("cannot enter the network namespace")


def forward(source, target):
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    pipe_out, pipe_in = os.pipe()
    with suppress(OSError):
        while size := os.splice(source.fileno(), pipe_in, 65536):
            time.sleep(ONE_WAY_SECONDS)
            while size:
                size -= os.splice(pipe_out, target.fileno(), size)
        target.shutdown(socket.SHUT_WR)
    os.close(pipe_out)
    os.close(pipe_in)


def accept(listener, port):
    while True:
        client, _ = listener.accept()
        server = socket.create_connection(("127.0.0.1", port))
        for pair in ((client, server), (server, client)):
            threading.Thread(target=forward, args=pair).start()


namespace, address, *pairs = sys.argv[1:]
with Path("/proc/self/ns/net").open() as own, Path("/run/netns", namespace).open() as other:
    enter(other)
    routes = [
        (socket.create_server((address, int(outer))), int(inner))
        for outer, inner in (pair.split(":") for pair in pairs)
    ]
    enter(own)
for route in routes:
    threading.Thread(target=accept, args=route).start()
Path("wire.ready").touch()
