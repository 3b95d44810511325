"""Sends HTTP or gRPC requests to 127.0.0.1, and logs each one in requests.jsonl."""

import argparse
import asyncio
import json
import random
import ssl
import time
from contextlib import suppress
from pathlib import Path

LIFETIME_SECONDS = 100
MAX_REQUESTS_IN_FLIGHT = 300
SECONDS_AFTER_FAILURE = 0.05


class HttpClient:
    def __init__(self, port, headers, certificate):
        self.port = port
        self.headers = "".join(f"{header}\r\n" for header in ["Host: 127.0.0.1", *headers])
        self.tls = ssl.create_default_context(cafile=certificate) if certificate else None
        self.idle = []

    async def connection(self):
        while self.idle:
            reader, writer = self.idle.pop()
            if not reader.at_eof():
                return reader, writer
            writer.close()
        return await asyncio.open_connection("127.0.0.1", self.port, ssl=self.tls)

    def message(self, path, file=None):
        if not file:
            return f"GET {path} HTTP/1.1\r\n{self.headers}\r\n".encode()
        body = Path(file).read_bytes()
        headers = f"{self.headers}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        return f"POST {path} HTTP/1.1\r\n{headers}\r\n".encode() + body

    async def request(self, path):
        reader, writer = await self.connection()
        writer.write(self.message(*path.split("@")))
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        if b"content-length:" in head:
            await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        elif b"chunked" in head:
            while size := int(await reader.readline(), 16):
                await reader.readexactly(size + 2)
            await reader.readline()
        else:
            await reader.read()
        if b"connection: close" in head:
            writer.close()
        else:
            self.idle.append((reader, writer))
        return head.split()[1] in (b"200", b"201")


class GrpcClient:
    def __init__(self, port):
        import grpc  # Only one group of cases installs it.

        self.channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
        self.error = grpc.RpcError

    async def request(self, path):
        try:
            return bool(await self.channel.unary_unary(path)(b"\x08\x01"))
        except self.error:
            return False


class Load:
    def __init__(self, client, routes, numbers, log):
        self.client, self.numbers, self.log = client, numbers, log
        self.weights = [float(route.partition(":")[0]) for route in routes]
        self.routes = [route.partition(":")[2] for route in routes]

    async def send(self):
        [route] = random.choices(self.routes, self.weights)
        started, ok = time.monotonic(), False
        with suppress(OSError, EOFError, ValueError):
            ok = await self.client.request(route.format(n=random.randint(*self.numbers)))
        entry = {"route": route, "start": started, "end": time.monotonic(), "ok": ok}
        print(json.dumps(entry), file=self.log, flush=True)
        return ok

    async def closed_loop(self, pause):
        while True:
            ok = await self.send()
            await asyncio.sleep(pause if ok else SECONDS_AFTER_FAILURE)

    async def open_loop(self, rate):
        due, in_flight = time.monotonic(), set()
        while True:
            due += random.expovariate(rate)
            await asyncio.sleep(due - time.monotonic())
            if len(in_flight) < MAX_REQUESTS_IN_FLIGHT:
                task = asyncio.create_task(self.send())
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)


async def run(options, log):
    if options.grpc:
        client = GrpcClient(options.port)
    else:
        client = HttpClient(options.port, options.header, options.tls)
    load = Load(client, options.routes, options.numbers, log)
    if options.rate:
        loops = [load.open_loop(options.rate)]
    else:
        loops = [load.closed_loop(options.pause) for _ in range(options.clients)]
    with suppress(TimeoutError):
        async with asyncio.timeout(LIFETIME_SECONDS):
            await asyncio.gather(*loops)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("port", type=int)
    parser.add_argument("routes", nargs="+", metavar="WEIGHT:PATH[@FILE]", help="posts FILE's JSON")
    parser.add_argument("--numbers", nargs=2, type=int, default=(1000, 9999), help="range of {n}")
    pace = parser.add_mutually_exclusive_group(required=True)
    pace.add_argument("--rate", type=float, help="random arrivals per second")
    pace.add_argument("--clients", type=int, help="clients that each wait for their response")
    parser.add_argument("--pause", type=float, default=0, help="a client's seconds of rest")
    parser.add_argument("--header", action="append", default=[])
    parser.add_argument("--tls", metavar="CERTIFICATE")
    parser.add_argument("--grpc", action="store_true")
    random.seed(7)
    with Path("requests.jsonl").open("w") as log:
        asyncio.run(run(parser.parse_args(), log))


main()
