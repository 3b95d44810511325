"""A web server that answers requests in batches, four times a second."""

import asyncio

waiting = []


async def join_batch():
    waiting.append(asyncio.get_running_loop().create_future())
    await waiting[-1]


def flush():
    while waiting:
        waiting.pop().set_result(None)
    asyncio.get_running_loop().call_later(0.25, flush)


async def serve(reader, writer):
    while await reader.read(4096):
        await join_batch()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


async def main():
    flush()
    server = await asyncio.start_server(serve, "127.0.0.1", 8000)
    await server.serve_forever()


asyncio.run(main())
