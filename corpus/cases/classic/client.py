"""Calls a service again and again: client.py ACTION"""

import socket
import ssl
import sys
from contextlib import suppress
from http.client import HTTPConnection, HTTPSConnection

connection = HTTPConnection("127.0.0.1", 8000, timeout=0.5)
context = ssl.create_default_context(cafile="../cert.pem")


def fetch():
    try:
        connection.request("GET", "/")
        connection.getresponse().read()
    except TimeoutError:
        connection.close()


def fetch_once():
    secure = HTTPSConnection("localhost", 8000, context=context)
    secure.request("GET", "/")
    secure.getresponse().read()
    secure.close()


def resolve():
    with suppress(socket.gaierror):
        socket.getaddrinfo("shop.example.org", 443, socket.AF_INET)


action = {"fetch": fetch, "fetch-once": fetch_once, "resolve": resolve}[sys.argv[1]]
while True:
    action()
