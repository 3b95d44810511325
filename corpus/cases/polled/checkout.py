"""An asyncio server that asks a partner for the price of shipping, once for each request."""

import asyncio

idle_connections = []


async def shipping_rate():
    if idle_connections:
        reader, writer = idle_connections.pop()
    else:
        reader, writer = await asyncio.open_connection("127.0.0.1", 8002)
    writer.write(b"GET /rate HTTP/1.1\r\nHost: partner\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    rate = await reader.readline()
    idle_connections.append((reader, writer))
    return rate


async def serve(reader, writer):
    while await reader.readuntil(b"\r\n\r\n"):
        body = await shipping_rate()
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", 8000)
    await server.serve_forever()


asyncio.run(main())
