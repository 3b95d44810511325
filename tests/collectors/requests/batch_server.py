"""An HTTP/1 server whose paths answer in different ways. It needs only the standard library.

Usage: batch_server.py ADDRESS, where the address is a port or the path of a Unix socket. It accepts
Multipath TCP if the kernel has that.
"""

import asyncio
import socket
import sys

IPPROTO_MPTCP = 262  # Some Pythons lack the constant.
WORK_SECONDS, BATCH_SECONDS = 0.03, 0.25
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n"
waiting: list[asyncio.Future[None]] = []


def flush() -> None:
    while waiting:
        waiting.pop().set_result(None)
    asyncio.get_running_loop().call_later(BATCH_SECONDS, flush)


async def respond(path: bytes, writer: asyncio.StreamWriter) -> None:
    connection = writer.get_extra_info("socket")
    if path == b"/dropped":
        writer.close()
    elif path == b"/batches":
        waiting.append(asyncio.get_running_loop().create_future())
        await waiting[-1]
        writer.write(OK + b"ok")
    elif path == b"/nagle":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 0)
        writer.write(OK)
        writer.write(b"ok")
    elif path == b"/corked":
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        writer.write(OK + b"ok")
    else:
        await asyncio.sleep(WORK_SECONDS)
        early = b"HTTP/1.1 500 Oops\r\nContent-Length: 0\r\n\r\n"
        responses = {b"/healthy": OK + b"ok", b"/early": early, b"/late": CHUNKED}
        writer.write(responses.get(path, OK + b"o"))
        if path in (b"/late", b"/short"):
            writer.close()


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while request := await reader.read(4096):
        await respond(request.split()[1], writer)
    writer.close()


def listen(address: str) -> socket.socket:
    if not address.isdigit():
        return socket.create_server(address, family=socket.AF_UNIX)
    try:
        listener = socket.socket(proto=IPPROTO_MPTCP)
    except OSError:
        listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(("127.0.0.1", int(address)))
    return listener


async def main() -> None:
    flush()
    await (await asyncio.start_server(serve, sock=listen(sys.argv[1]))).serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
