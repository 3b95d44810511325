"""Stores each line as a note and replies with the number of notes."""

import asyncio
import json
import sys

import clocks

notes = []


def store(line):
    notes.append(json.loads(line))
    del notes[:-1_000]
    return len(notes)


async def serve(reader, writer):
    while line := await reader.readline():
        with clocks.part("store"):
            count = store(line)
        await asyncio.sleep(0.001)
        writer.write(f"{count}\n".encode())
        await writer.drain()
    writer.close()


async def main():
    await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[2]))
    await asyncio.sleep(clocks.END - clocks.START)
    clocks.report()


asyncio.run(main())
