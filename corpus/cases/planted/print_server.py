"""Sends documents to a printer and replies when each is done."""

import socketserver
import sys
import threading
import time

import clocks


class Job:
    def __init__(self, text):
        self.text, self.done = text, False
        threading.Thread(target=self.print).start()

    def print(self):
        time.sleep(0.01)  # the printer
        self.done = True


def wait_for(job):
    while not job.done:
        time.sleep(0.25)


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        job = Job(self.rfile.readline())
        with clocks.part("wait_for"):
            wait_for(job)
        self.wfile.write(b"done\n")


with socketserver.TCPServer(("127.0.0.1", int(sys.argv[2])), Handler) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    time.sleep(clocks.END - clocks.START)
    clocks.report()
    server.shutdown()
