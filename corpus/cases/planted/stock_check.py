"""Checks orders by asking the warehouse server what is in stock."""

import json
import random
import socket
import sys

import clocks


def in_stock(warehouse, article):
    warehouse.sendall(f"{article}\n".encode())
    return warehouse.recv(100) != b"none\n"


def order(number):
    articles = [random.randrange(1_000) for _ in range(5)]
    return json.loads(json.dumps({"number": number, "articles": articles}))


with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as warehouse:
    number = 0
    while clocks.running():
        number += 1
        for article in order(number)["articles"]:
            with clocks.part("in_stock"):
                in_stock(warehouse, article)
clocks.report(f"{number} orders")
