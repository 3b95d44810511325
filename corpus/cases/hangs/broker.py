"""Confirms each subscription, and then has nothing to publish."""

import socket
import time

subscribers = []
with socket.create_server(("127.0.0.1", 8002)) as server:
    while True:
        subscriber, _ = server.accept()
        if subscriber.recv(100):
            time.sleep(0.1)
            subscriber.sendall(b"subscribed\n")
            subscribers.append(subscriber)
