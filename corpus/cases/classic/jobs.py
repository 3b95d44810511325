"""A web server whose requests poll for the result of a job."""

import asyncio
import time


async def wait_for_job():
    done = time.monotonic() + 0.002
    while time.monotonic() < done:  # noqa: ASYNC110
        await asyncio.sleep(0.2)


async def serve(reader, writer):
    while await reader.read(4096):
        await wait_for_job()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", 8000)
    await server.serve_forever()


asyncio.run(main())
