"""Opens 60 connections at once, every second."""

import asyncio


async def visit():
    reader, writer = await asyncio.open_connection("127.0.0.1", 8000)
    writer.write(b"GET / HTTP/1.0\r\n\r\n")
    await reader.read()
    writer.close()


async def main():
    async with asyncio.TaskGroup() as visits:
        for _ in range(60):
            for _ in range(60):
                visits.create_task(visit())
            await asyncio.sleep(1)


asyncio.run(main())
