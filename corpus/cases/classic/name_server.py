"""Says after 0.2 s that a name does not exist."""

import socket
import time

NO_SUCH_NAME = b"\x81\x83"

server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
while True:
    query, client = server.recvfrom(512)
    time.sleep(0.2)
    server.sendto(query[:2] + NO_SUCH_NAME + query[4:], client)
