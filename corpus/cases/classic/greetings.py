"""A web server that counts the characters of its page, and sends them compressed."""

import gzip
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAGE = "Good morning!\n" * 100


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(gzip.compress(PAGE.encode()))


ThreadingHTTPServer(("127.0.0.1", 8000), Handler).serve_forever()
