"""A web server on port 8000. Its arguments name its faults."""

import ctypes
import socket
import ssl
import struct
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer, ThreadingHTTPServer

faults = sys.argv[1:]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = "nagle" not in faults

    def do_GET(self):
        if "silent" in faults:
            time.sleep(100)
        self.send_response(500 if self.path.startswith("/pay") else 200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


def build_index():
    while True:
        total = 0
        for number in range(1_000_000):
            total += number * number


def lose_packets(listener):
    """Drop every tenth packet at random, with a socket filter: not every kernel has netem."""
    load_random, jump_if_above, accept_bytes, so_attach_filter = 0x20, 0x25, 0x06, 26
    program = [
        (load_random, 0, 0, 0xFFFFF038),
        (jump_if_above, 0, 1, 2**32 // 10),
        (accept_bytes, 0, 0, 0xFFFFFFFF),
        (accept_bytes, 0, 0, 0),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in program))
    option = struct.pack("HP", len(program), ctypes.addressof(code))
    listener.setsockopt(socket.SOL_SOCKET, so_attach_filter, option)


server = (HTTPServer if "one-thread" in faults else ThreadingHTTPServer)(
    ("127.0.0.1", 8000), Handler
)
if "tls" in faults:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("../cert.pem", "../key.pem")
    server.socket = context.wrap_socket(server.socket, server_side=True)
if "lossy" in faults:
    lose_packets(server.socket)
if "indexer" in faults:
    for _ in range(3):
        threading.Thread(target=build_index, daemon=True).start()
server.serve_forever()
