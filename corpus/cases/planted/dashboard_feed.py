"""Serves small requests in one thread while others compute statistics."""

import socket
import threading
import time

import clocks


def statistics(seed):
    values = [(seed * n) % 1_009 for n in range(4_000)]
    mean = sum(values) / len(values)
    return sum((value - mean) ** 2 for value in values)


def refresh(seed):
    while clocks.running():
        statistics(seed)


def answer(connection):
    question = connection.recv(100)
    connection.sendall(question.upper())


threads = [threading.Thread(target=refresh, args=(n,)) for n in range(3, 6)]
for thread in threads:
    thread.start()
ours, theirs = socket.socketpair()
answers = 0
while clocks.running():
    theirs.sendall(b"how many visitors?")
    with clocks.part("answer"):
        answer(ours)
    theirs.recv(100)
    answers += 1
    time.sleep(0.001)
clocks.report(f"{answers} answers")
