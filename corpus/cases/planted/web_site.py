"""A small web site."""

import http.server
import sys
import threading
import time

import clocks


class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello\n")


server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Page)
threading.Thread(target=server.serve_forever, daemon=True).start()
time.sleep(clocks.END - clocks.START)
clocks.report()
