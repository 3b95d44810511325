"""A chat server with one thread per visitor, which sends new messages."""

import queue
import threading
import time

import clocks


class Visitor:
    def __init__(self, name):
        self.name, self.news = name, queue.Queue()
        threading.Thread(target=self.send_news, daemon=True).start()

    def send_news(self):
        while True:
            message = self.news.get()
            message.encode()


def visit(name):
    visitor = Visitor(name)
    visitor.news.put(f"welcome {name}")
    time.sleep(0.03)


number = 0
while clocks.running():
    number += 1
    visit(f"visitor {number}")
clocks.report(f"{threading.active_count()} threads at the end")
