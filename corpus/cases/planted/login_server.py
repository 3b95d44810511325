"""Logs users in. Reads a line with a token and replies with the result."""

import asyncio
import socket
import sys

import clocks

PORT, ACCOUNTS = int(sys.argv[2]), int(sys.argv[3])


def check_token(token):
    with socket.create_connection(("127.0.0.1", ACCOUNTS)) as accounts:
        accounts.sendall(token)
        return accounts.recv(100)


async def serve(reader, writer):
    requests = 0
    while line := await reader.readline():
        requests += 1
        if requests % 10 == 1:
            with clocks.part("check_token"):
                check_token(line)
        writer.write(b"welcome\n")
        await writer.drain()
    writer.close()


async def main():
    await asyncio.start_server(serve, "127.0.0.1", PORT)
    await asyncio.sleep(clocks.END - clocks.START)
    clocks.report()


asyncio.run(main())
