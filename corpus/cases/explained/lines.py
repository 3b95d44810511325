"""lines.py RATE CLIENTS WORD COUNT: sends "WORD N" at random times, with N below COUNT."""

import random
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from queue import Queue

rate, clients, word, count = float(sys.argv[1]), int(sys.argv[2]), sys.argv[3], int(sys.argv[4])
idle, pool, deadline = Queue(), ThreadPoolExecutor(clients), time.time() + 100
for _ in range(clients):
    idle.put(socket.create_connection(("127.0.0.1", 8000)))


def ask(connection):
    connection.send(f"{word} {random.randrange(count)}\r\n".encode())
    connection.recv(4096)
    idle.put(connection)


while time.time() < deadline:
    time.sleep(random.expovariate(rate))
    pool.submit(ask, idle.get())
