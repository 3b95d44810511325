"""The Redis commands that the store supports, implemented on top of `KvServer`.

`RespCommands.table` lists them. A handler responds through its `Reply`, either immediately or when
the write has been committed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvtop.workload.node.kvserver import KvServer
from kvtop.workload.node.limits import MAX_KEY_BYTES, SIZE_LIMITS
from kvtop.workload.resp.cluster import describe_command, describe_slots, hash_slot
from kvtop.workload.resp.types import (
    OK,
    CommandError,
    CommandKind,
    CommandSpec,
    CommandStep,
    Reply,
    array,
    bulk,
    error,
    integer,
    mapping,
)
from kvtop.workload.resp.writes import WRITE_COMMANDS, WriteCommand
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.rpc.results import EXECUTED_STATUSES
from kvtop.workload.status import NodeReport

_REDIS_VERSION = "7.0.0"
"""The version that is reported to clients, some of which select features by it."""
_CONFIG = {b"save": b"", b"appendonly": b"yes"}
"""The settings that CONFIG GET reports. They describe the store's durability in Redis's terms: no
timed snapshots, and every write is logged.
"""
_OK_RESULT = kv.Result(status=kv.OK)
_SERIALIZED_OK_RESULT = _OK_RESULT.SerializeToString()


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

    def table(self) -> dict[bytes, CommandSpec]:
        """Return all supported commands, by upper-case name."""
        local = CommandKind.LOCAL
        writes = {name: self._write_spec(command) for name, command in WRITE_COMMANDS.items()}
        return {
            b"PING": CommandSpec(local, 0, None, self._ping),
            b"ECHO": CommandSpec(local, 1, 1, self._echo),  # for redis-cli --pipe
            b"QUIT": CommandSpec(local, 0, None, self._ok),
            b"AUTH": CommandSpec(local, 1, 2, self._ok),  # The connection checks the password.
            b"HELLO": CommandSpec(local, 0, None, self._hello),
            b"CONFIG": CommandSpec(local, 2, 2, self._config),  # for redis-benchmark
            b"COMMAND": CommandSpec(local, 0, None, self._command),
            b"CLUSTER": CommandSpec(local, 1, None, self._cluster),
            b"MULTI": CommandSpec(local, 0, 0, self._refuse_transaction),
            b"GET": CommandSpec(CommandKind.READ, 1, 1, self._get),
            **writes,
        }

    # Connection and server commands

    def _ok(self, args: list[bytes], reply: Reply) -> None:
        reply(OK)

    def _echo(self, args: list[bytes], reply: Reply) -> None:
        reply(bulk(args[0]))

    def _refuse_transaction(self, args: list[bytes], reply: Reply) -> None:
        raise CommandError("ERR transactions are not supported: nothing was done")

    def _ping(self, args: list[bytes], reply: Reply) -> None:
        # Checked here and not in the table, because Redis reports it only when the command runs.
        if len(args) > 1:
            raise CommandError("ERR wrong number of arguments for 'ping' command")
        if self._server.failure:
            raise CommandError(f"UNAVAILABLE {self._server.failure}")
        reply(bulk(args[0]) if args else b"+PONG\r\n")

    def _hello(self, args: list[bytes], reply: Reply) -> None:
        if args:
            if args[0] not in (b"2", b"3"):
                raise CommandError("NOPROTO unsupported protocol version")
            reply.protocol = int(args[0])
        properties = {
            b"server": bulk(b"kvtop"),
            b"version": bulk(_REDIS_VERSION.encode()),
            b"proto": integer(reply.protocol),
            b"mode": bulk(b"standalone"),
            b"role": bulk(b"master" if self._report().role == "leader" else b"replica"),
            b"modules": array([]),
        }
        reply(mapping(properties, reply.protocol))

    def _config(self, args: list[bytes], reply: Reply) -> None:
        subcommand, name = args
        if subcommand.upper() != b"GET":
            raise CommandError("ERR only CONFIG GET is supported")
        reply(mapping({name: bulk(_CONFIG[name])} if name in _CONFIG else {}, reply.protocol))

    def _command(self, args: list[bytes], reply: Reply) -> None:
        table = {} if args else self.table()  # redis-cli starts with COMMAND DOCS.
        reply(array([describe_command(name, spec) for name, spec in table.items()]))

    def _cluster(self, args: list[bytes], reply: Reply) -> None:
        if args[0].upper() != b"SLOTS":
            raise CommandError("ERR only CLUSTER SLOTS is supported")
        raft = self._server.raft
        # Without a leader this node names itself, so that clients soon ask it again.
        leader = raft.id if raft.leader is None else raft.leader
        reply(describe_slots(leader, self._addresses))

    # Reads

    def _get(self, args: list[bytes], reply: Reply) -> None:
        (key,) = args
        if len(key) > MAX_KEY_BYTES:
            raise CommandError(f"ERR {SIZE_LIMITS}")

        def read(max_bytes: int) -> bytes:
            return bulk(self._server.get_value(key, max_bytes))

        def fail(result: bytes) -> None:
            reply(self._encode_failure(kv.Result.FromString(result), key))

        self._server.read(read, reply.client, reply, fail)

    # Writes

    def _write_spec(self, command: WriteCommand) -> CommandSpec:
        plan = command.plan

        def run(args: list[bytes], reply: Reply) -> None:
            self._write(plan(args), reply)

        return CommandSpec(CommandKind.WRITE, command.min_args, command.max_args, run)

    def _write(self, step: CommandStep, reply: Reply) -> None:
        def respond(body: bytes) -> None:
            reply(self._encode_result(step, body))

        batch = kv.Batch(commands=(step.command,))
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
