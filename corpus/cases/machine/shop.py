"""A healthy web service with three workers, on the port in its argument."""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

WORKERS = 3


def list_products():
    return json.dumps([{"id": number, "price": 3 * number} for number in range(600)]).encode()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        body = list_products()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
for _ in range(WORKERS):
    if os.fork() == 0:
        server.serve_forever()
os.wait()
