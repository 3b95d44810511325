"""``kvtop kv``: single operations on a running cluster."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from kvtop.cli.store.endpoints import VARIABLE, add_target_arguments, fail, find_cluster
from kvtop.config.settings import UsageError
from kvtop.config.values import integer, number
from kvtop.linux.output_files import replace_durably
from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster
from kvtop.workload.rpc.channel import Channel, RpcError
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.status import NodeReport
from kvtop.workload.storage.backup import write_backup

Action = Callable[[argparse.Namespace, dict[int, NodeAddress]], Coroutine[Any, Any, int]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = "Read and write single keys of a running cluster, or ask for its status."
    _add_common_options(parser, 10.0)
    # These options may stand before or after the verb. Without SUPPRESS the defaults of those after
    # it would replace values from before it.
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    _add_common_options(common, argparse.SUPPRESS)
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="VERB")

    def add_verb(name: str, text: str) -> argparse.ArgumentParser:
        return verbs.add_parser(name, help=text, parents=[common], allow_abbrev=False)

    for name, text in (("get", "print the value of a key"), ("delete", "remove a key")):
        add_verb(name, text).add_argument("key")
    for name, text in (("put", "set a key"), ("append", "add to the end of a value")):
        verb = add_verb(name, text)
        verb.add_argument("key")
        verb.add_argument("value")
    scan = add_verb("scan", "print keys and values in order")
    scan.add_argument("start", nargs="?", default="", help="first key")
    scan.add_argument("end", nargs="?", help="end key, not included")
    scan.add_argument(
        "--limit",
        type=integer(0, 1 << 31),
        default=0,
        metavar="N",
        help="maximum number of pairs (all)",
    )
    member = add_verb("member", "list or change the members")
    member.add_argument("action", choices=("list", *_CHANGES))
    member.add_argument(
        "node", nargs="?", type=integer(0, 9999), metavar="N", help="number of the node"
    )
    status = add_verb("status", "status of every node")
    status.add_argument("--json", action="store_true", default=False, help="print JSON lines")
    add_verb("health", "exit code 0 if the cluster serves and every node answers")
    backup = add_verb("backup", "save all data of this moment (kvtop server --restore reads it)")
    backup.add_argument("file", type=Path)


def _add_common_options(parser: argparse.ArgumentParser, deadline: float | str) -> None:
    add_target_arguments(parser)
    parser.add_argument(
        "--deadline",
        type=number(0.001, 86_400),
        default=deadline,
        metavar="SECONDS",
        help="timeout (10)",
    )


def run(arguments: argparse.Namespace) -> int:
    if arguments.verb == "member" and (arguments.node is None) != (arguments.action == "list"):
        raise UsageError("kv member takes list, or another action and the number of a node.")
    try:
        addresses = find_cluster(arguments, min(5, arguments.deadline))
        if addresses is None:
            raise UsageError(
                f"which cluster? Use --target HOST:PORT, --config FILE or ${VARIABLE}."
            )
        return asyncio.run(_ACTIONS.get(arguments.verb, _operate)(arguments, addresses))
    except ClerkError as error:
        return fail(error)


@asynccontextmanager
async def _clerk(
    arguments: argparse.Namespace, addresses: dict[int, NodeAddress]
) -> AsyncIterator[Clerk]:
    cluster = Cluster(addresses)
    try:
        yield Clerk(cluster, deadline=arguments.deadline)
    finally:
        await cluster.close()


async def _operate(arguments: argparse.Namespace, addresses: dict[int, NodeAddress]) -> int:
    async with _clerk(arguments, addresses) as clerk:
        if arguments.verb == "scan":
            end = None if arguments.end is None else _bytes(arguments.end)
            for key, value in await clerk.scan(_bytes(arguments.start), end, arguments.limit):
                print(f"{printable(key)}\t{printable(value)}")
            return 0
        key = _bytes(arguments.key)
        if arguments.verb == "get":
            return _print_value(await clerk.get(key), arguments.key)
        if arguments.verb == "put":
            await clerk.put(key, _bytes(arguments.value))
        elif arguments.verb == "append":
            print(await clerk.append(key, _bytes(arguments.value)))
        elif not await clerk.delete(key):
            return fail(f"there is no key {arguments.key!r}")
        return 0


_CHANGES = {
    "add": (Change.ADD_LEARNER, "receives the log and does not vote yet"),
    "promote": (Change.ADD_VOTER, "votes"),
    "remove": (Change.REMOVE, "is no member any more; end its process"),
    "lead": (Change.TRANSFER, "was asked to lead"),
}


async def _member(arguments: argparse.Namespace, addresses: dict[int, NodeAddress]) -> int:
    if arguments.action == "list":
        return await _list_members(addresses)
    kind, outcome = _CHANGES[arguments.action]
    async with _clerk(arguments, addresses) as clerk:
        await clerk.change(kind, arguments.node)
    print(f"node{arguments.node} {outcome}")
    return 0


async def _list_members(addresses: dict[int, NodeAddress]) -> int:
    """Print the members as the node with the most committed entries knows them."""
    answers = await ask_all(addresses)
    reports = [answer for answer in answers if isinstance(answer, NodeReport)]
    if not reports:
        return fail("no node answers")
    newest = max(reports, key=lambda report: report.commit)
    for node in sorted({*newest.voters, *newest.learners}):
        kind = "voter" if node in newest.voters else "learner"
        address = addresses.get(node, "address not known")
        print(f"node{node:<6} {kind:<8} {address}{'  leader' * (newest.leader == f'node{node}')}")
    return 0


async def _back_up(arguments: argparse.Namespace, addresses: dict[int, NodeAddress]) -> int:
    async with _clerk(arguments, addresses) as clerk:
        pieces = [piece async for piece in clerk.stream_backup()]
    try:
        with replace_durably(arguments.file) as file:
            size = write_backup(file, pieces)
    except OSError as error:
        return fail(f"cannot write {arguments.file}: {error.strerror}")
    print(f"{arguments.file}: {size:,} bytes")
    return 0


async def show_status(arguments: argparse.Namespace, addresses: dict[int, NodeAddress]) -> int:
    answers = await ask_all(addresses)
    reached = 0
    if not arguments.json:
        print(_ROW.format("NODE", "ROLE", "TERM", "COMMIT", "APPLIED", "KEYS", "FSYNC P99"))
    for node, answer in zip(addresses, answers, strict=True):
        if isinstance(answer, NodeReport):
            reached += 1
            print(json.dumps(answer.to_json()) if arguments.json else _row(answer))
        elif arguments.json:
            print(json.dumps({"name": f"node{node}", "failure": str(answer)}))
        else:
            print(f"node{node:<6} {answer}")
    return 0 if reached else 1


_ROW = "{:<10} {:<14} {:>8} {:>12} {:>12} {:>10} {:>10}"


def _row(report: NodeReport) -> str:
    p99 = "-" if report.fdatasync_p99 is None else f"{report.fdatasync_p99 * 1e3:.2f} ms"
    role = (report.failure and "failed") or report.role
    figures = report.term, report.commit, report.applied, report.keys, p99
    row = _ROW.format(report.name, role, *figures)
    return f"{row}\n  {report.failure}" if report.failure else row


async def ask_all(addresses: dict[int, NodeAddress]) -> list[NodeReport | BaseException]:
    return await asyncio.gather(
        *(_ask_status(address) for address in addresses.values()), return_exceptions=True
    )


async def _ask_status(address: NodeAddress) -> NodeReport:
    channel = Channel(address.host, address.port)
    try:
        if not await channel.wait_connected(1.0):
            raise ClerkError(f"{address} {channel.problem}")
        return NodeReport.from_json(json.loads(await channel.call("status", b"", 1.0)))
    except (RpcError, ValueError) as error:
        raise ClerkError(f"{address}: {error}") from None
    finally:
        channel.close()


async def check_health(arguments: argparse.Namespace, addresses: dict[int, NodeAddress]) -> int:
    """Exit code 0: a leader answers, and so does every member."""
    answers = dict(zip(addresses, await ask_all(addresses), strict=True))
    reports = [answer for answer in answers.values() if isinstance(answer, NodeReport)]
    newest = max(reports, key=lambda report: (not report.problem, report.commit), default=None)
    members = {*newest.voters, *newest.learners} if newest else answers.keys()
    leader = newest and newest.leader
    problems = []
    for node, answer in answers.items():
        problem = answer.problem if isinstance(answer, NodeReport) else str(answer)
        if isinstance(answer, NodeReport) and newest and answer.cluster != newest.cluster:
            problem = f"is of another cluster: {answer.failure or 'empty its directory'}"
        elif node not in members:
            continue
        if problem:
            problems.append(f"node{node}: {problem}")
    state = "degraded" if problems else "healthy"
    async with _clerk(arguments, addresses) as clerk:
        try:
            await clerk.get(b"")
        except ClerkError as error:
            leader, state = None, f"does not serve: {error}"
    print("\n".join([f"{state}: {leader} leads" if leader else state, *problems]))
    return 0 if state == "healthy" else 1


_ACTIONS: dict[str, Action] = {
    "status": show_status,
    "health": check_health,
    "member": _member,
    "backup": _back_up,
}


def _print_value(value: bytes | None, key: str) -> int:
    if value is None:
        return fail(f"there is no key {key!r}")
    if sys.stdout.isatty():
        print(printable(value))
    else:
        sys.stdout.buffer.write(value)
        sys.stdout.buffer.flush()
    return 0


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def printable(data: bytes) -> str:
    """Text that shows all bytes; those that are not part of UTF-8 are like ``\\xff``."""
    text = data.replace(b"\\", b"\\\\").decode("utf-8", "backslashreplace")
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
