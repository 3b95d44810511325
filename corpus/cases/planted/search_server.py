"""Searches a product list. Reads a line of words and replies with the best match."""

import asyncio
import difflib
import random
import sys

import clocks

WORDS = ["red", "blue", "small", "large", "cotton", "wool", "shirt", "coat", "hat", "scarf"]
PRODUCTS = [" ".join(random.sample(WORDS, 4)) for _ in range(3_000)]


def best_match(words):
    return max(PRODUCTS, key=lambda name: difflib.SequenceMatcher(None, words, name).ratio())


async def serve(reader, writer):
    while line := await reader.readline():
        words = line.decode().strip()
        if words == "status":
            answer = "fine"
        else:
            with clocks.part("best_match"):
                answer = best_match(words)
        writer.write(f"{answer}\n".encode())
        await writer.drain()
    writer.close()


async def main():
    await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[2]))
    await asyncio.sleep(clocks.END - clocks.START)
    clocks.report()


asyncio.run(main())
