"""Forwards one-line requests to an upstream server."""

import asyncio
import sys

import clocks

PORT, BEHIND = int(sys.argv[2]), int(sys.argv[3])


async def serve(reader, writer):
    answers, requests = await asyncio.open_connection("127.0.0.1", BEHIND)
    while line := await reader.readline():
        requests.write(line)
        writer.write(await answers.readline())
    writer.close()


async def main():
    await asyncio.start_server(serve, "127.0.0.1", PORT)
    await asyncio.sleep(clocks.END - clocks.START)
    clocks.report()


asyncio.run(main())
