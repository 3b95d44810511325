"""The Redis commands that the store supports, implemented on top of `KvServer`.

`RespCommands.table` lists them. A command that accesses keys usually has two forms: ``run``
executes it on its own, and ``plan`` turns it into a step of a transaction. A handler responds
through its `Reply`, either immediately or when the write has been committed.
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
from kvtop.workload.resp.cluster import Topology, describe_command, hash_slot
from kvtop.workload.resp.glob import MAX_PATTERN_BYTES, matcher
from kvtop.workload.resp.lock_scripts import ScriptCache
from kvtop.workload.resp.types import (
    OK,
    SYNTAX_ERROR,
    CommandError,
    CommandKind,
    CommandSpec,
    CommandStep,
    Reply,
    TransactionStep,
    array,
    bulk,
    error,
    integer,
)
from kvtop.workload.resp.writes import WRITE_COMMANDS, WriteCommand, parse_integer
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.rpc.results import EXECUTED_STATUSES
from kvtop.workload.status import NodeReport

MAX_CURSORS = 10_000
"""SCAN cursors that a node remembers."""
_DEFAULT_SCAN_COUNT = 10

# Matching keys blocks the event loop, so the work of one command is limited. The unit of cost is
# roughly one compared byte (see `_match_cost`).
_COST_PER_KEY = 20
_MAX_KEYS_COST = 2 << 20
_MAX_SCAN_COST = _MAX_KEYS_COST // 4
_PATTERN_BYTES_PER_COST = 32
_TOO_MANY_KEYS = "ERR there are too many keys: use SCAN"

_REDIS_VERSION = "7.0.0"
"""The version that is reported to clients, some of which select features by it."""
_CONFIG = {b"save": b"", b"appendonly": b"yes", b"appendfsync": b"always"}
"""The store's durability in Redis's terms: no timed snapshots, and every write is synced."""
_TTL_NO_KEY = -2
_TTL_NO_EXPIRY = -1
_OK_RESULT = kv.Result(status=kv.OK)
_SERIALIZED_OK_RESULT = _OK_RESULT.SerializeToString()

_Values = list[bytes | None]
"""The value of each requested key, or None if the key does not exist."""


class RespCommands:
    """The command handlers of one node."""

    def __init__(
        self,
        server: KvServer,
        addresses: Mapping[int, NodeAddress],
        report: Callable[[], NodeReport],
    ) -> None:
        """Create the handlers. ``addresses`` are the nodes' RESP addresses, for redirections."""
        self._server = server
        self._addresses = addresses
        self._report = report
        self._cursors: OrderedDict[int, bytes] = OrderedDict()
        """The key at which each SCAN cursor continues, in the order of eviction."""
        # A random start keeps cursors from other nodes, or from before a restart, from being valid.
        self._next_cursor = random.randrange(1, 1 << 62)
        self._scripts = ScriptCache()
        self._client_ids: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._last_client_id = 0

    def table(self) -> dict[bytes, CommandSpec]:
        """Return all supported commands, by upper-case name."""
        local, read, write = CommandKind.LOCAL, CommandKind.READ, CommandKind.WRITE
        writes = {name: self._write_spec(command) for name, command in WRITE_COMMANDS.items()}
        return {
            b"PING": CommandSpec(local, 0, None, self._ping),
            b"ECHO": CommandSpec(local, 1, 1, self._echo),
            b"QUIT": CommandSpec(local, 0, None, self._ok),
            b"AUTH": CommandSpec(local, 1, 2, self._ok),  # The connection checks the password.
            b"HELLO": CommandSpec(local, 0, None, self._hello),
            b"SELECT": CommandSpec(local, 1, 1, self._select),
            b"CLIENT": CommandSpec(local, 1, None, self._client),
            b"CONFIG": CommandSpec(local, 1, None, self._config),
            b"COMMAND": CommandSpec(local, 0, None, self._command),
            b"INFO": CommandSpec(local, 0, None, self._info),
            b"CLUSTER": CommandSpec(local, 1, None, self._cluster),
            b"MULTI": CommandSpec(local, 0, 0, None),
            b"DISCARD": CommandSpec(local, 0, 0, None),
            b"EXEC": CommandSpec(CommandKind.EXCLUSIVE_WRITE, 0, 0, None),
            b"WATCH": CommandSpec(local, 1, None, self._watch),
            b"UNWATCH": CommandSpec(local, 0, 0, self._ok),
            b"GET": self._read_spec(_encode_get, max_keys=1, returns_values=True),
            b"MGET": self._read_spec(_encode_mget, max_keys=None, returns_values=True),
            b"STRLEN": self._read_spec(_encode_strlen, max_keys=1),
            b"EXISTS": self._read_spec(_encode_exists, max_keys=None),
            b"TYPE": self._read_spec(_encode_type, max_keys=1),
            b"DBSIZE": CommandSpec(read, 0, 0, self._dbsize),
            b"KEYS": CommandSpec(read, 1, 1, self._keys),
            b"SCAN": CommandSpec(read, 1, None, self._scan),
            b"TTL": self._ttl_spec(unit_ms=1000),
            b"PTTL": self._ttl_spec(unit_ms=1),
            b"EVAL": CommandSpec(write, 2, None, self._eval),
            b"EVALSHA": CommandSpec(write, 2, None, self._evalsha),
            b"SCRIPT": CommandSpec(local, 1, None, self._script),
            **writes,
        }

    def execute(self, steps: list[TransactionStep], reply: Reply) -> None:
        """Execute a transaction as a single log entry, and reply with an array of its results."""
        planned = [step for step in steps if isinstance(step, CommandStep)]

        def encode(result: kv.Result) -> bytes:
            results = iter(result.results)
            replies = [
                step if isinstance(step, bytes) else self._encode_result(step, next(results))
                for step in steps
            ]
            return array(replies)

        if not planned:
            reply(encode(_OK_RESULT))
            return
        command = kv.Command(operation=kv.TRANSACTION, steps=[step.command for step in planned])
        self._write(CommandStep(planned[0].key, command, encode), reply)

    # Connection and server commands

    def _ok(self, args: list[bytes], reply: Reply) -> None:
        reply(OK)

    def _echo(self, args: list[bytes], reply: Reply) -> None:
        reply(bulk(args[0]))

    def _watch(self, args: list[bytes], reply: Reply) -> None:
        raise CommandError("ERR WATCH is not supported: nothing was done")

    def _ping(self, args: list[bytes], reply: Reply) -> None:
        # Checked here and not in the table, because Redis reports it only when the command runs.
        if len(args) > 1:
            raise CommandError("ERR wrong number of arguments for 'ping' command")
        if self._server.failure:
            raise CommandError(f"UNAVAILABLE {self._server.failure}")
        reply(bulk(args[0]) if args else b"+PONG\r\n")

    def _hello(self, args: list[bytes], reply: Reply) -> None:
        if args and args[0] != b"2":
            raise CommandError("NOPROTO unsupported protocol version")
        properties = {
            b"server": bulk(b"kvtop"),
            b"version": bulk(_REDIS_VERSION.encode()),
            b"proto": integer(2),
            b"mode": bulk(b"standalone"),
            b"role": bulk(b"master" if self._report().role == "leader" else b"replica"),
            b"modules": array([]),
        }
        reply(_encode_map(properties))

    def _select(self, args: list[bytes], reply: Reply) -> None:
        if parse_integer(args[0]) != 0:
            raise CommandError("ERR DB index is out of range")
        reply(OK)

    def _client(self, args: list[bytes], reply: Reply) -> None:
        subcommand = args[0].upper()
        if subcommand == b"ID":
            self._last_client_id += 1
            reply(integer(self._client_ids.setdefault(reply.client, self._last_client_id)))
        elif subcommand == b"GETNAME":
            reply(bulk(None))
        elif subcommand in (b"SETNAME", b"SETINFO"):
            reply(OK)
        else:
            raise CommandError("ERR only CLIENT ID, GETNAME, SETNAME and SETINFO are supported")

    def _config(self, args: list[bytes], reply: Reply) -> None:
        subcommand, *patterns = args
        if subcommand.upper() != b"GET":
            raise CommandError("ERR only CONFIG GET is supported")
        if len(b" ".join(patterns)) > MAX_PATTERN_BYTES:  # Compiling a pattern is slow.
            raise CommandError(f"ERR the patterns may total at most {MAX_PATTERN_BYTES} bytes")
        matchers = [matcher(pattern.lower()) for pattern in patterns]
        names = [name for name in _CONFIG if any(matches(name) for matches in matchers)]
        reply(_encode_map({name: bulk(_CONFIG[name]) for name in names}))

    def _command(self, args: list[bytes], reply: Reply) -> None:
        table = self.table()
        if not args:
            reply(array([describe_command(name, spec) for name, spec in table.items()]))
        elif args[0].upper() == b"COUNT":
            reply(integer(len(table)))
        else:
            reply(array([]))

    def _info(self, args: list[bytes], reply: Reply) -> None:
        report = self._report()
        expiring_keys = len(self._server.machine.expiries.times)
        lines = [
            "# Server",
            f"redis_version:{_REDIS_VERSION}",
            "redis_mode:standalone",
            f"process_id:{report.pid}",
            f"uptime_in_seconds:{int(report.uptime)}",
            "# Clients",
            f"connected_clients:{report.client_connections}",
            "# Replication",
            f"role:{'master' if report.role == 'leader' else 'slave'}",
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
            f"db0:keys={report.keys},expires={expiring_keys},avg_ttl=0",
        ]
        reply(bulk("\r\n".join(lines).encode() + b"\r\n"))

    def _cluster(self, args: list[bytes], reply: Reply) -> None:
        raft = self._server.raft
        leader = raft.id if raft.leader is None else raft.leader
        topology = Topology(raft.id, leader, raft.term, self._addresses)
        subcommand = args[0].upper()
        if subcommand == b"SLOTS":
            reply(topology.slots())
        elif subcommand == b"NODES":
            reply(topology.nodes())
        elif subcommand == b"INFO":
            reply(topology.info(serving=raft.leader is not None and not self._server.failure))
        else:
            raise CommandError("ERR only CLUSTER SLOTS, NODES and INFO are supported")

    # Scripts

    def _eval(self, args: list[bytes], reply: Reply) -> None:
        digest = self._scripts.load(args[0])
        self._write(self._scripts.plan(digest, args[1:]), reply)

    def _evalsha(self, args: list[bytes], reply: Reply) -> None:
        self._write(self._scripts.plan(args[0].lower(), args[1:]), reply)

    def _script(self, args: list[bytes], reply: Reply) -> None:
        subcommand, operands = args[0].upper(), args[1:]
        if subcommand == b"LOAD" and len(operands) == 1:
            reply(bulk(self._scripts.load(operands[0])))
        elif subcommand == b"EXISTS":
            reply(array([integer(digest.lower() in self._scripts) for digest in operands]))
        else:
            raise CommandError("ERR only SCRIPT LOAD and SCRIPT EXISTS are supported")

    # Reads

    def _read(self, key: bytes, read: Read, reply: Reply) -> None:
        """Run ``read`` as a linearizable read, and reply with its result or with an error."""

        def fail(result: bytes) -> None:
            reply(self._encode_failure(kv.Result.FromString(result), key))

        self._server.read(read, reply.client, reply, fail)

    def _read_spec(
        self,
        encode: Callable[[_Values], bytes],
        *,
        max_keys: int | None,
        returns_values: bool = False,
    ) -> CommandSpec:
        """Define a command whose arguments are keys and whose reply depends only on their values.

        The limit on the size of a read applies only if the command ``returns_values``.
        """

        def run(keys: list[bytes], reply: Reply) -> None:
            def read(max_bytes: int) -> bytes:
                limit = max_bytes if returns_values else sys.maxsize
                try:
                    return encode(self._server.get_values(keys, limit))
                except ValueError as too_large:
                    return error(f"ERR {too_large}")

            self._read(keys[0], read, reply)

        def plan(keys: list[bytes]) -> CommandStep:
            def encode_result(result: kv.Result) -> bytes:
                values = {pair.key: pair.value for pair in result.pairs}
                return encode([values.get(key) for key in keys])

            command = kv.Command(operation=kv.READ_MANY, keys=keys)
            return CommandStep(keys[0], command, encode_result)

        return CommandSpec(CommandKind.READ, 1, max_keys, run, plan)

    def _ttl_spec(self, unit_ms: int) -> CommandSpec:
        """Define TTL or PTTL, which round the remaining time to the nearest ``unit_ms``."""

        def encode(exists: bool, expires: int) -> bytes:
            if not exists:
                return integer(_TTL_NO_KEY)
            if not expires:
                return integer(_TTL_NO_EXPIRY)
            remaining_ms = max(0, expires - unix_ms())
            return integer((remaining_ms + unit_ms // 2) // unit_ms)

        def run(args: list[bytes], reply: Reply) -> None:
            (key,) = args

            def read(max_bytes: int) -> bytes:
                machine = self._server.machine
                exists = machine.get(key, unix_ms()) is not None
                return encode(exists, machine.expiries.times.get(key, 0))

            self._read(key, read, reply)

        def plan(args: list[bytes]) -> CommandStep:
            def encode_result(result: kv.Result) -> bytes:
                return encode(bool(result.pairs), result.number)

            command = kv.Command(operation=kv.READ_MANY, keys=args)
            return CommandStep(args[0], command, encode_result)

        return CommandSpec(CommandKind.READ, 1, 1, run, plan)

    def _dbsize(self, args: list[bytes], reply: Reply) -> None:
        self._read(b"", lambda max_bytes: integer(len(self._server.machine.map)), reply)

    def _keys(self, args: list[bytes], reply: Reply) -> None:
        (pattern,) = args
        matches = matcher(pattern)
        if len(self._server.machine.map) * _COST_PER_KEY > _MAX_KEYS_COST:
            raise CommandError(_TOO_MANY_KEYS)

        def read(max_bytes: int) -> bytes:
            pairs = self._server.machine.scan(b"", None, unix_ms())
            keys = [key for key, value in pairs if value is not None]
            if sum(_match_cost(key, pattern) for key in keys) > _MAX_KEYS_COST:
                return error(_TOO_MANY_KEYS)
            return array([bulk(key) for key in keys if matches(key)])

        self._read(b"", read, reply)

    def _scan(self, args: list[bytes], reply: Reply) -> None:
        cursor = parse_integer(args[0], "ERR invalid cursor")
        pattern, count = _parse_scan_options(args[1:])
        matches = matcher(pattern)
        start = self._resolve_cursor(cursor)

        def read(max_bytes: int) -> bytes:
            matching: list[bytes] = []
            next_cursor = cost = 0
            pairs = self._server.machine.scan(start, None, unix_ms())
            for visited, (key, value) in enumerate(pairs):
                cost += _match_cost(key, pattern)
                is_page_full = visited == count or cost > _MAX_SCAN_COST
                if is_page_full and visited > 0:  # Every page must advance by at least one key.
                    next_cursor = self._create_cursor(key)
                    break
                if value is not None and matches(key):
                    matching.append(bulk(key))
            return array([bulk(b"%d" % next_cursor), array(matching)])

        self._read(start, read, reply)

    def _resolve_cursor(self, cursor: int) -> bytes:
        """Return the key at which a scan continues. Raises CommandError for an unknown cursor."""
        if cursor == 0:
            return b""
        if cursor not in self._cursors:
            raise CommandError("ERR invalid cursor: start again from 0")
        # The client is about to get a newer cursor, so this one should be evicted first.
        self._cursors.move_to_end(cursor, last=False)
        return self._cursors[cursor]

    def _create_cursor(self, key: bytes) -> int:
        cursor = self._next_cursor
        self._next_cursor += 1
        self._cursors[cursor] = key
        if len(self._cursors) > MAX_CURSORS:
            self._cursors.popitem(last=False)
        return cursor

    # Writes

    def _write_spec(self, command: WriteCommand) -> CommandSpec:
        plan = command.plan

        def run(args: list[bytes], reply: Reply) -> None:
            self._write(plan(args), reply)

        return CommandSpec(CommandKind.WRITE, command.min_args, command.max_args, run, plan)

    def _write(self, step: CommandStep, reply: Reply) -> None:
        """Propose a write. If its reply can contain values, first wait for memory to hold them."""
        client, command = reply.client, step.command
        if command.return_old or command.operation == kv.TRANSACTION:
            if client.transport is None:
                return
            get = self._server.machine.map.get
            reply_bytes = sum(len(get(key) or b"") for key in keys_of(command))
            if not client.reserve_memory(reply_bytes):
                client.call_when_writable(partial(self._write, step, reply))
                return

        def respond(body: bytes) -> None:
            reply(self._encode_result(step, body))

        batch = kv.Batch(commands=(command,))
        self._server.write(batch.SerializeToString(), batch.commands, respond)

    def _encode_result(self, step: CommandStep, serialized_result: bytes) -> bytes:
        if serialized_result == _SERIALIZED_OK_RESULT:  # The most common result needs no parsing.
            return step.encode(_OK_RESULT)
        result = kv.Result.FromString(serialized_result)
        if result.status in EXECUTED_STATUSES:
            return step.encode(result)
        return self._encode_failure(result, step.key)

    def _encode_failure(self, result: kv.Result, key: bytes) -> bytes:
        status = result.status
        if status == kv.NOT_LEADER:
            return self._encode_redirection(result, key)
        if status == kv.INVALID:
            return error(f"ERR {result.message}")
        if status == kv.OVERLOADED:
            return error("BUSY too many pending requests; this one was not executed")
        if status in (kv.UNKNOWN_OUTCOME, kv.NO_STATUS):
            return error(f"UNKNOWN the write may have been applied: {result.message}")
        return error(f"UNAVAILABLE {result.message}")

    def _encode_redirection(self, result: kv.Result, key: bytes) -> bytes:
        if not result.HasField("leader"):
            return error("CLUSTERDOWN there is no leader at the moment; try again")
        address = self._addresses.get(result.leader)
        if address is None:
            return error(
                f"CLUSTERDOWN the RESP port of the leader, node{result.leader}, is unknown"
            )
        return error(f"MOVED {hash_slot(key)} {address}")


def _encode_get(values: _Values) -> bytes:
    return bulk(values[0])


def _encode_mget(values: _Values) -> bytes:
    return array([bulk(value) for value in values])


def _encode_strlen(values: _Values) -> bytes:
    return integer(len(values[0] or b""))


def _encode_exists(values: _Values) -> bytes:
    return integer(len(values) - values.count(None))


def _encode_type(values: _Values) -> bytes:
    return b"+none\r\n" if values[0] is None else b"+string\r\n"


def _encode_map(encoded_values: Mapping[bytes, bytes]) -> bytes:
    """Encode a map as RESP2 does: as a flat array of names and values."""
    return array([item for name, value in encoded_values.items() for item in (bulk(name), value)])


def _match_cost(key: bytes, pattern: bytes) -> int:
    """Estimate the cost of matching a key. At worst, each byte meets the whole pattern."""
    return _COST_PER_KEY + len(key) * (1 + len(pattern) // _PATTERN_BYTES_PER_COST)


def _parse_scan_options(args: list[bytes]) -> tuple[bytes, int]:
    """Parse ``[MATCH pattern] [COUNT count] [TYPE string]``. Return the pattern and the count."""
    if len(args) % 2 != 0:
        raise CommandError(SYNTAX_ERROR)
    pattern, count = b"*", _DEFAULT_SCAN_COUNT
    for option, value in zip(map(bytes.upper, args[::2]), args[1::2], strict=True):
        if option == b"MATCH":
            pattern = value
        elif option == b"COUNT":
            count = parse_integer(value)
            if count < 1:
                raise CommandError(SYNTAX_ERROR)
        elif (option, value.lower()) != (b"TYPE", b"string"):  # All values are strings.
            raise CommandError(SYNTAX_ERROR)
    return pattern, count
