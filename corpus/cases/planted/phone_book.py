"""Looks up phone numbers. Sends the command and the name of each request in two writes."""

import socket
import sys

import clocks


def number_of(book, name):
    book.sendall(b"find ")
    book.sendall(f"{name}\n".encode())
    return book.recv(100)


with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as book:
    count = 0
    while clocks.running():
        count += 1
        with clocks.part("number_of"):
            number_of(book, f"name {count}")
clocks.report(f"{count} questions")
