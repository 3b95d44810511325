"""A server whose route /stock is slow. It prints its address."""

import socket
import threading
import time


def count_stock() -> None:
    time.sleep(0.2)  # rests


def serve(connection: socket.socket) -> None:
    while request := connection.recv(4096):
        if request.startswith(b"GET /stock "):
            count_stock()
        connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")


listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname(), flush=True)
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],)).start()
