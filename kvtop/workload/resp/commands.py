"""The Redis commands that the store understands: `table` lists them, each calls the `KvServer`.

Most have two forms: ``run`` carries them out, ``plan`` makes them a step of a transaction. Clients
get the reply through `Reply`, now or when the log has the write.
"""

from __future__ import annotations

import random
import sys
from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial
from weakref import WeakKeyDictionary

from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.node.kvserver import KvServer
from kvtop.workload.node.limits import keys_of
from kvtop.workload.node.pending import Read
from kvtop.workload.resp.cluster import Topology, describe, hash_slot
from kvtop.workload.resp.glob import matcher
from kvtop.workload.resp.lock_scripts import Scripts
from kvtop.workload.resp.types import (
    OK,
    CommandError,
    CommandKind,
    CommandSpec,
    CommandStep,
    Plan,
    Reply,
    array,
    bulk,
    error,
    integer,
)
from kvtop.workload.resp.writes import WRITES, parse_integer
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.status import NodeReport

MAX_CURSORS = 10_000
KEY_COST = 20
MAX_KEYS = 2 << 20
"""What the keys may cost that KEYS looks at (``_cost``); SCAN looks at a quarter."""
_CONFIG = (b"save", b""), (b"appendonly", b"yes"), (b"appendfsync", b"always")
"""What CONFIG GET knows, in Redis's words: no timed snapshots, every write is synced."""
_DONE = kv.Result()

Encode = Callable[[list[bytes | None]], bytes]
"""Makes the reply of the values of keys, None for a key that there is not."""


class RespCommands:
    def __init__(
        self,
        server: KvServer,
        addresses: Mapping[int, NodeAddress],
        report: Callable[[], NodeReport],
    ) -> None:
        self._server = server
        self._addresses = addresses
        self._report = report
        self._cursors: OrderedDict[int, bytes] = OrderedDict()
        # At random: a cursor of another node, or from before a restart, must not look like ours.
        self._next_cursor = random.randrange(1, 1 << 62)
        self._scripts = Scripts()
        self._client_ids: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._last_client_id = 0

    def table(self) -> dict[bytes, CommandSpec]:
        local, read = CommandKind.LOCAL, CommandKind.READ
        return {
            b"PING": CommandSpec(local, 0, None, self._ping),
            b"ECHO": CommandSpec(local, 1, 1, lambda words, reply: reply(bulk(words[0]))),
            b"QUIT": CommandSpec(local, 0, None, self._ok),
            b"AUTH": CommandSpec(local, 1, 2, self._ok),
            b"HELLO": CommandSpec(local, 0, None, self._hello),
            b"SELECT": CommandSpec(local, 1, 1, self._select),
            b"CLIENT": CommandSpec(local, 1, None, self._client),
            b"CONFIG": CommandSpec(local, 1, None, self._config),
            b"COMMAND": CommandSpec(local, 0, None, self._command),
            b"INFO": CommandSpec(local, 0, None, self._info),
            b"CLUSTER": CommandSpec(local, 1, None, self._cluster),
            b"MULTI": CommandSpec(local, 0, 0, None),
            b"DISCARD": CommandSpec(local, 0, 0, None),
            b"EXEC": CommandSpec(CommandKind.LARGE_WRITE, 0, 0, None),
            b"WATCH": CommandSpec(local, 1, None, self._watch),
            b"UNWATCH": CommandSpec(local, 0, 0, self._ok),
            b"GET": self._reading(1, lambda values: bulk(values[0])),
            b"MGET": self._reading(None, lambda values: array([bulk(v) for v in values])),
            b"STRLEN": self._reading(1, lambda values: integer(len(values[0] or b"")), True),
            b"EXISTS": self._reading(
                None, lambda values: integer(len(values) - values.count(None)), True
            ),
            b"TYPE": self._reading(
                1, lambda values: b"+none\r\n" if values[0] is None else b"+string\r\n", True
            ),
            b"DBSIZE": CommandSpec(read, 0, 0, self._dbsize),
            b"KEYS": CommandSpec(read, 1, 1, self._keys),
            b"SCAN": CommandSpec(read, 1, None, self._scan),
            b"TTL": self._time_to_live(1000),
            b"PTTL": self._time_to_live(1),
            b"EVAL": CommandSpec(CommandKind.WRITE, 2, None, self._evaluate),
            b"EVALSHA": CommandSpec(CommandKind.WRITE, 2, None, self._evaluate_known),
            b"SCRIPT": CommandSpec(local, 1, None, self._script),
        } | {name: self._writing(low, high, plan) for name, (low, high, plan) in WRITES.items()}

    def _reading(self, high: int | None, encode: Encode, short: bool = False) -> CommandSpec:
        """Make a command that reads the keys it names. A ``short`` reply has no values."""

        def run(words: list[bytes], reply: Reply) -> None:
            def read(max_bytes: int) -> bytes:
                try:
                    return encode(
                        self._server.get_values(words, sys.maxsize if short else max_bytes)
                    )
                except ValueError as problem:
                    return error(f"ERR {problem}")

            self._read(words[0], read, reply)

        def plan(words: list[bytes]) -> CommandStep:
            def encode_result(result: kv.Result) -> bytes:
                values = {pair.key: pair.value for pair in result.pairs}
                return encode([values.get(key) for key in words])

            return CommandStep(
                words[0], kv.Command(operation=kv.READ_MANY, keys=words), encode_result
            )

        return CommandSpec(CommandKind.READ, 1, high, run, plan)

    def _writing(self, low: int, high: int | None, plan: Plan) -> CommandSpec:
        def run(words: list[bytes], reply: Reply) -> None:
            self._write(plan(words), reply)

        return CommandSpec(CommandKind.WRITE, low, high, run, plan)

    # --- about the connection and the node -----------------------------------------------------

    def _ok(self, words: list[bytes], reply: Reply) -> None:
        reply(OK)

    def _watch(self, words: list[bytes], reply: Reply) -> None:
        raise CommandError("ERR WATCH is not supported: nothing was done")

    def _ping(self, words: list[bytes], reply: Reply) -> None:
        if len(words) > 1:
            raise CommandError("ERR wrong number of arguments for 'ping' command")
        if self._server.failure:
            raise CommandError(f"UNAVAILABLE {self._server.failure}")
        reply(bulk(words[0]) if words else b"+PONG\r\n")

    def _hello(self, words: list[bytes], reply: Reply) -> None:
        if words and words[0] != b"2":
            raise CommandError("NOPROTO unsupported protocol version")
        pairs = [b"server", b"kvtop", b"version", b"7.0.0", b"proto"]
        role = b"master" if self._report().role == "leader" else b"replica"
        rest = [bulk(b"mode"), bulk(b"standalone"), bulk(b"role"), bulk(role)]
        reply(array([*map(bulk, pairs), integer(2), *rest, bulk(b"modules"), array([])]))

    def _select(self, words: list[bytes], reply: Reply) -> None:
        if parse_integer(words[0]):
            raise CommandError("ERR DB index is out of range")
        reply(OK)

    def _client(self, words: list[bytes], reply: Reply) -> None:
        name = words[0].upper()
        if name == b"ID":
            self._last_client_id += 1
            reply(integer(self._client_ids.setdefault(reply.client, self._last_client_id)))
        elif name == b"GETNAME":
            reply(bulk(None))
        elif name in (b"SETNAME", b"SETINFO"):
            reply(OK)
        else:
            raise CommandError("ERR only CLIENT ID, GETNAME, SETNAME and SETINFO are known")

    def _config(self, words: list[bytes], reply: Reply) -> None:
        if words[0].upper() != b"GET":
            raise CommandError("ERR only CONFIG GET is known")
        patterns = [matcher(word.lower()) for word in words[1:]]
        pairs = [pair for pair in _CONFIG if any(matches(pair[0]) for matches in patterns)]
        reply(array([bulk(word) for pair in pairs for word in pair]))

    def _command(self, words: list[bytes], reply: Reply) -> None:
        table = self.table()
        if not words:
            reply(array([describe(name, spec) for name, spec in table.items()]))
        elif words[0].upper() == b"COUNT":
            reply(integer(len(table)))
        else:
            reply(array([]))

    def _info(self, words: list[bytes], reply: Reply) -> None:
        report = self._report()
        leading = report.role == "leader"
        lines = [
            "# Server",
            "redis_version:7.0.0",
            "redis_mode:standalone",
            f"process_id:{report.pid}",
            f"uptime_in_seconds:{int(report.uptime)}",
            "# Clients",
            f"connected_clients:{report.client_connections}",
            "# Replication",
            f"role:{'master' if leading else 'slave'}",
            f"connected_slaves:{len(report.peers)}",
            "# Cluster",
            "cluster_enabled:1",
            "# Raft",
            f"raft_node:{report.name}",
            f"raft_role:{report.role}",
            f"raft_term:{report.term}",
            f"raft_leader:{report.leader or ''}",
            f"raft_commit:{report.commit}",
            f"raft_applied:{report.applied}",
            "# Keyspace",
            f"db0:keys={report.keys},expires={len(self._server.machine.expiries.times)},avg_ttl=0",
        ]
        reply(bulk("\r\n".join(lines).encode() + b"\r\n"))

    def _cluster(self, words: list[bytes], reply: Reply) -> None:
        raft = self._server.raft
        leader = raft.id if raft.leader is None else raft.leader
        topology = Topology(raft.id, leader, raft.term, self._addresses)
        name = words[0].upper()
        if name == b"SLOTS":
            reply(topology.slots())
        elif name == b"NODES":
            reply(topology.nodes())
        elif name == b"INFO":
            reply(topology.info(raft.leader is not None and not self._server.failure))
        else:
            raise CommandError("ERR only CLUSTER SLOTS, NODES and INFO are known")

    def _time_to_live(self, unit_ms: int) -> CommandSpec:
        def encode(present: bool, expires: int) -> bytes:
            if not present:
                return integer(-2)
            if not expires:
                return integer(-1)
            return integer((max(0, expires - unix_ms()) + unit_ms // 2) // unit_ms)

        def run(words: list[bytes], reply: Reply) -> None:
            def read(max_bytes: int) -> bytes:
                machine = self._server.machine
                present = machine.get(words[0], unix_ms()) is not None
                return encode(present, machine.expiries.times.get(words[0], 0))

            self._read(words[0], read, reply)

        def plan(words: list[bytes]) -> CommandStep:
            command = kv.Command(operation=kv.READ_MANY, keys=words)
            return CommandStep(words[0], command, lambda r: encode(bool(r.pairs), r.number))

        return CommandSpec(CommandKind.READ, 1, 1, run, plan)

    # --- scripts -------------------------------------------------------------------------------

    def _evaluate(self, words: list[bytes], reply: Reply) -> None:
        self._write(self._scripts.plan(self._scripts.load(words[0]), words[1:]), reply)

    def _evaluate_known(self, words: list[bytes], reply: Reply) -> None:
        self._write(self._scripts.plan(words[0].lower(), words[1:]), reply)

    def _script(self, words: list[bytes], reply: Reply) -> None:
        name = words[0].upper()
        if name == b"LOAD" and len(words) == 2:
            reply(bulk(self._scripts.load(words[1])))
        elif name == b"EXISTS":
            reply(array([integer(word.lower() in self._scripts) for word in words[1:]]))
        else:
            raise CommandError("ERR only SCRIPT LOAD and SCRIPT EXISTS are known")

    # --- reads ---------------------------------------------------------------------------------

    def _read(self, key: bytes, read: Read, reply: Reply) -> None:
        """Reply with the result of ``read``, or with the error that prevents it."""

        def fail(result: bytes) -> None:
            reply(self._failure(kv.Result.FromString(result), key))

        self._server.read(read, reply.client, reply, fail)

    def _dbsize(self, words: list[bytes], reply: Reply) -> None:
        self._read(b"", lambda max_bytes: integer(len(self._server.machine.map)), reply)

    def _keys(self, words: list[bytes], reply: Reply) -> None:
        matches = matcher(words[0])

        def read(max_bytes: int) -> bytes:
            pairs = self._server.machine.scan(b"", None, unix_ms())
            keys = [key for key, value in pairs if value is not None]
            if sum([_cost(key, words[0]) for key in keys]) > MAX_KEYS:
                return error("ERR there are too many keys: use SCAN")
            return array([bulk(key) for key in keys if matches(key)])

        if len(self._server.machine.map) > MAX_KEYS // KEY_COST:
            raise CommandError("ERR there are too many keys: use SCAN")
        self._read(b"", read, reply)

    def _scan(self, words: list[bytes], reply: Reply) -> None:
        cursor = parse_integer(words[0], "ERR invalid cursor")
        pattern, count = _scan_options(words[1:])
        matches = matcher(pattern)
        start = b""
        if cursor:
            if cursor not in self._cursors:
                raise CommandError("ERR invalid cursor: begin again with 0")
            # Its client gets a newer one now, so this one is the first to be forgotten.
            self._cursors.move_to_end(cursor, last=False)
            start = self._cursors[cursor]

        def read(max_bytes: int) -> bytes:
            matching: list[bytes] = []
            next_cursor = size = 0
            pairs = self._server.machine.scan(start, None, unix_ms())
            for seen, (key, value) in enumerate(pairs):
                size += _cost(key, pattern)
                if seen and (seen == count or size > MAX_KEYS // 4):
                    next_cursor = self._remember_cursor(key)
                    break
                if value is not None and matches(key):
                    matching.append(bulk(key))
            return array([bulk(b"%d" % next_cursor), array(matching)])

        self._read(start, read, reply)

    def _remember_cursor(self, key: bytes) -> int:
        cursor = self._next_cursor
        self._next_cursor += 1
        self._cursors[cursor] = key
        if len(self._cursors) > MAX_CURSORS:
            self._cursors.popitem(last=False)
        return cursor

    # --- writes --------------------------------------------------------------------------------

    def _write(self, step: CommandStep, reply: Reply) -> None:
        client, command = reply.client, step.command
        if command.return_old or command.operation == kv.TRANSACTION:
            get = self._server.machine.map.get
            size = sum([len(get(key) or b"") for key in keys_of(command)])
            if client.transport is None:
                return
            if not client.reserve_memory(size):
                client.call_when_writable(partial(self._write, step, reply))
                return

        def respond(body: bytes) -> None:
            # An empty body is the most common result, and needs no parsing.
            reply(self._encoded(step, body) if body else step.encode(_DONE))

        batch = kv.Batch(commands=(step.command,))
        self._server.write(batch.SerializeToString(), batch.commands, respond)

    def execute(self, steps: list[CommandStep | bytes], reply: Reply) -> None:
        """Carry out a transaction as one entry of the log."""
        planned = [step for step in steps if isinstance(step, CommandStep)]

        def encode(result: kv.Result) -> bytes:
            results = iter(result.results)
            answers = [
                step if isinstance(step, bytes) else self._encoded(step, next(results))
                for step in steps
            ]
            return array(answers)

        if not planned:
            reply(encode(_DONE))
            return
        command = kv.Command(operation=kv.TRANSACTION, steps=[step.command for step in planned])
        self._write(CommandStep(planned[0].key, command, encode), reply)

    def _encoded(self, step: CommandStep, body: bytes) -> bytes:
        result = kv.Result.FromString(body)
        if result.status in (kv.OK, kv.NO_KEY, kv.MISMATCH):
            return step.encode(result)
        return self._failure(result, step.key)

    def _failure(self, result: kv.Result, key: bytes) -> bytes:
        status = result.status
        if status == kv.NOT_LEADER:
            if not result.HasField("leader"):
                return error("CLUSTERDOWN there is no leader at the moment; try again")
            leader = self._addresses.get(result.leader)
            if leader is None:
                text = f"node{result.leader} leads, and this node does not know its RESP port"
                return error(f"CLUSTERDOWN {text}")
            return error(f"MOVED {hash_slot(key)} {leader}")
        if status == kv.INVALID:
            return error(f"ERR {result.message}")
        if status == kv.OVERLOADED:
            return error("BUSY too many requests wait; this one was not carried out")
        if status == kv.UNKNOWN_OUTCOME:
            return error(f"UNKNOWN the write may have been carried out: {result.message}")
        return error(f"UNAVAILABLE {result.message}")


def _cost(key: bytes, pattern: bytes) -> int:
    """Estimate the cost of matching: at worst each byte is compared with the whole pattern."""
    return KEY_COST + len(key) * (1 + len(pattern) // 32)


def _scan_options(words: list[bytes]) -> tuple[bytes, int]:
    if len(words) % 2:
        raise CommandError("ERR syntax error")
    pattern, count = b"*", 10
    for name, value in zip(words[::2], words[1::2], strict=True):
        if name.upper() == b"MATCH":
            pattern = value
        elif name.upper() == b"COUNT":
            count = parse_integer(value)
            if count < 1:
                raise CommandError("ERR syntax error")
        elif name.upper() != b"TYPE" or value.lower() != b"string":
            raise CommandError("ERR syntax error")
    return pattern, count
