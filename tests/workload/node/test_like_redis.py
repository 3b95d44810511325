"""The same random commands to a real redis-server and to a node: the same answers."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from pathlib import Path

import pytest

from kvtop.workload.clerk.clerk import Clerk
from kvtop.workload.node.main import Node
from kvtop.workload.supervisor.plan import free_ports
from tests.workload.conftest import restarted

KEYS = b"a", b"b", b"c", b"A", b""
NUMBERS = (
    *(b"0", b"1", b"-1", b"5", b"-7", b"100", b"007", b"+5", b" 5", b"1_0", b"1.5", b"x", b""),
    *(b"%d" % number for number in (2**63 - 1, 2**63, -(2**63), -(2**63) - 1, 2**70, 10**15)),
)
TIMES = b"10000000000000", *sorted({*NUMBERS} - {b"1", b"5", b"100"})
"""None is in the past for SET: for a moment, redis-server's DBSIZE counts keys that have ended."""
VALUES = *NUMBERS, b"hello", b"\r\n\x00", b"x" * 300
OPTIONS = (
    *(b"NX", b"XX", b"get", b"KEEPTTL", b"EX", b"PX", b"EXAT", b"PXAT", b"GT", b"LT", b"nonsense"),
)
PATTERNS = b"*", b"a", b"[a-b]", b"?", b"A*", b"\\a", b"[^a]", b"", b"h*o"
ARGUMENTS = {
    b"GET": "k",
    b"SET": "kvoot",
    b"SETNX": "kv",
    b"SETEX": "ktv",
    b"PSETEX": "ktv",
    b"GETSET": "kv",
    b"GETDEL": "k",
    b"MGET": "kkk",
    b"MSET": "kvkv",
    b"DEL": "kk",
    b"UNLINK": "kk",
    b"EXISTS": "kkk",
    b"STRLEN": "k",
    b"TYPE": "k",
    b"APPEND": "kv",
    b"INCR": "k",
    b"DECR": "k",
    b"INCRBY": "kn",
    b"DECRBY": "kn",
    b"EXPIRE": "kt",
    b"PEXPIRE": "kt",
    b"EXPIREAT": "kt",
    b"PEXPIREAT": "kt",
    b"PERSIST": "k",
    b"TTL": "k",
    b"PTTL": "k",
    b"DBSIZE": "",
    b"KEYS": "p",
    b"FLUSHDB": "",
    b"FLUSHALL": "",
    b"ECHO": "v",
    b"PING": "v",
    b"SELECT": "s",
    b"MULTI": "",
    b"EXEC": "",
    b"DISCARD": "",
    b"UNWATCH": "",
}


class _Client:
    """Sends commands at once; an answer is an error, text, a number, None or a list."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer

    async def ask(self, commands: list[list[bytes]]) -> list[object]:
        for words in commands:
            parts = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
            self.writer.write(b"*%d\r\n" % len(words) + b"".join(parts))
        async with asyncio.timeout(60):
            return [await self._answer() for _ in commands]

    async def _answer(self) -> object:
        line = (await self._reader.readuntil(b"\r\n"))[:-2]
        kind, text = line[:1], line[1:]
        if kind == b"*":
            return [await self._answer() for _ in range(int(text))]
        if kind == b"$":
            return None if text == b"-1" else (await self._reader.readexactly(int(text) + 2))[:-2]
        return int(text) if kind == b":" else line.decode()


@pytest.fixture
async def redis_port(tmp_path: Path) -> AsyncIterator[int]:
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("redis-server is not installed")
    (port,) = free_ports(1)
    options = ("--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path))
    server = await asyncio.create_subprocess_exec(
        program, *options, stdout=asyncio.subprocess.DEVNULL
    )
    yield port
    server.terminate()
    await server.wait()


def _commands(chance: random.Random) -> Iterator[list[bytes]]:
    pick = {"k": KEYS, "v": VALUES, "n": NUMBERS, "t": TIMES, "o": OPTIONS, "p": PATTERNS}
    pick["s"] = b"0", b"x", b"99"
    queues = False
    while True:
        name = chance.choice([*ARGUMENTS])
        if queues and name in (b"KEYS", b"DBSIZE"):
            continue  # the documents say that a transaction cannot have them
        kinds = [kind for kind in ARGUMENTS[name] if kind != "o" or chance.random() < 0.5]
        words = [name if chance.random() < 0.9 else name.lower()]
        words += [chance.choice(pick[kind]) for kind in kinds]
        if name in (b"MULTI", b"EXEC", b"DISCARD"):
            queues = name == b"MULTI"
            yield words
            continue
        if name == b"SET" and chance.random() < 0.5:
            words = words[:3]  # most have no option
        if chance.random() < 0.04:
            words = words[:-1] or [b"nonsense"]
        if chance.random() < 0.03:
            words.append(b"more")
        yield words


async def _connect(port: int) -> _Client:
    async with asyncio.timeout(20):
        while True:
            try:
                return _Client(*await asyncio.open_connection("127.0.0.1", port))
            except OSError:
                await asyncio.sleep(0.02)


async def test_random_commands_have_the_answers_of_redis(
    node: Node, clerk: Clerk, redis_port: int
) -> None:
    ours, theirs = [await _connect(port) for port in (node.resp_server.port, redis_port)]
    commands = _commands(random.Random(1))
    for _ in range(150):
        asked = list(islice(commands, 50))
        answers = zip(asked, await ours.ask(asked), await theirs.ask(asked), strict=True)
        assert not [each for each in answers if not _same(*each)][:3]
    await ours.ask([[b"DISCARD"]])
    assert [piece async for piece in clerk.stream_backup()]
    values = [node.server.machine.get(key) for key in KEYS]
    again = await restarted(node)
    assert [again.server.machine.get(key) for key in KEYS] == values
    await again.stop()
    for client in (ours, theirs):
        client.writer.close()


def _same(words: list[bytes], ours: object, theirs: object) -> bool:
    if isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        if words[0].upper() == b"KEYS":
            return sorted(ours) == sorted(theirs)
        return all(_same([b"TTL"], *pair) for pair in zip(ours, theirs, strict=True))
    if words[0].upper() in (b"TTL", b"PTTL") and isinstance(ours, int) and isinstance(theirs, int):
        return abs(ours - theirs) < 2000 and (ours < 0) == (theirs < 0)
    return ours == theirs
