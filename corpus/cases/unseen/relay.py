"""Somebody else's mail server, which accepts a message in the usual tenth of a second."""

import asyncio


async def serve(reader, writer):
    writer.write(b"220 ready\r\n")
    while line := (await reader.readline()).upper():
        if line.startswith(b"DATA"):
            writer.write(b"354 go on\r\n")
            await reader.readuntil(b"\r\n.\r\n")
            await asyncio.sleep(0.1)
        writer.write(b"221 bye\r\n" if line.startswith(b"QUIT") else b"250 ok\r\n")
    writer.close()


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", 8025)
    await server.serve_forever()


asyncio.run(main())
