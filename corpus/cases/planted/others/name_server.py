"""Answers UDP queries, but drops the first attempt of each. Arguments: SECONDS PORT"""

import socket
import sys
import threading
import time


def serve():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", int(sys.argv[2])))
        last = None
        while True:
            question, client = server.recvfrom(200)
            if (question, client) == last:
                server.sendto(b"host." + question, client)
            last = question, client


threading.Thread(target=serve, daemon=True).start()
time.sleep(float(sys.argv[1]))
