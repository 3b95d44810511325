"""``kvtop kv``: single operations on a running cluster.

Scripts call ``get`` and ``put`` in loops, so what only other verbs need is imported on demand.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from kvtop.commands.store.endpoints import VARIABLE, add_target_arguments, fail, find_cluster
from kvtop.config.errors import UsageError
from kvtop.config.values import integer, seconds
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text
from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster, discover, fetch_report
from kvtop.workload.node.limits import MAX_KEY_BYTES, SIZE_LIMITS
from kvtop.workload.rpc.addresses import NodeAddress, read_addresses
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.status import NodeReport
lazy from kvtop.cli.file_guard import OutputFile, ProtectedKind, check_outputs
lazy from kvtop.linux.output_files import replace_durably
lazy from kvtop.report.blocks import Table, number_columns, text_columns
lazy from kvtop.report.text import print_blocks
lazy from kvtop.workload.storage.backup import write_backup

Addresses = dict[int, NodeAddress]
Responses = dict[int, NodeReport | BaseException]
Operation = Callable[[argparse.Namespace, Addresses], Coroutine[Any, Any, int]]

_DEFAULT_DEADLINE_SECONDS = 10.0
_MAX_DISCOVERY_SECONDS = 5.0
_PLAIN_BYTES = bytes(range(ord(" "), ord("~") + 1)).replace(b"\\", b"")
"""The bytes that `printable` leaves alone wherever they occur."""
_STATUS_NAMES = "Node", "Role"
_STATUS_NUMBERS = "Term", "Commit", "Applied", "Keys", "fsync p99"
_MEMBERSHIP_CHANGES = {
    "add": (Change.ADD_LEARNER, "was added as a learner"),
    "promote": (Change.ADD_VOTER, "is now a voter"),
    "remove": (Change.REMOVE, "was removed; stop its process"),
    "lead": (Change.TRANSFER, "was asked to take over as leader"),
}
"""Maps each ``kv member`` action to its request and its success message."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's subcommands and their arguments."""
    parser.description = "Read and write keys of a running cluster, or show its status."
    _add_common_options(parser, _DEFAULT_DEADLINE_SECONDS)
    # These options may come before or after the verb. Without SUPPRESS, the verb's defaults would
    # overwrite the values given before it.
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    _add_common_options(common, argparse.SUPPRESS)
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="VERB")

    def add_verb(name: str, operation: Operation, summary: str) -> argparse.ArgumentParser:
        verb = verbs.add_parser(name, help=summary, parents=[common], allow_abbrev=False)
        verb.set_defaults(operation=operation)
        return verb

    add_verb("get", _get, "print the value of a key").add_argument("key")
    add_verb("delete", _delete, "remove a key").add_argument("key")
    for verb in (
        add_verb("put", _put, "set a key"),
        add_verb("append", _append, "append to a value"),
    ):
        verb.add_argument("key")
        verb.add_argument("value")
    scan = add_verb("scan", _scan, "print keys and values in order")
    scan.add_argument("start", nargs="?", default="", help="first key")
    scan.add_argument("end", nargs="?", help="end key, exclusive")
    scan.add_argument(
        "--limit",
        type=integer(0, 1 << 31),
        default=0,
        metavar="N",
        help="maximum number of pairs (default: all)",
    )
    member = add_verb("member", _member, "list or change the members")
    member.add_argument("action", choices=("list", *_MEMBERSHIP_CHANGES))
    member.add_argument("node", nargs="?", type=integer(0, 9999), metavar="N", help="node ID")
    status = add_verb("status", _status, "print the status of every node")
    status.add_argument("--json", action="store_true", default=False, help="print JSON lines")
    add_verb("health", _health, "exit with 0 if the cluster serves and every member responds")
    backup = add_verb("backup", _back_up, "save a snapshot of all data, for raft_server --restore")
    backup.add_argument("file", type=Path)


def _add_common_options(parser: argparse.ArgumentParser, default_deadline: float | str) -> None:
    add_target_arguments(parser)
    parser.add_argument(
        "--deadline",
        type=seconds(0.001, 86_400),
        default=default_deadline,
        metavar="SECONDS",
        help=f"timeout (default: {_DEFAULT_DEADLINE_SECONDS:g})",
    )


def run(arguments: argparse.Namespace) -> int:
    """Connect to the cluster and run the chosen operation."""
    if arguments.verb == "member" and (arguments.node is None) != (arguments.action == "list"):
        raise UsageError("usage: kv member list, or kv member ACTION NODE_ID.")
    if len(_encode(getattr(arguments, "key", ""))) > MAX_KEY_BYTES:
        raise UsageError(f"{SIZE_LIMITS}.")
    try:
        addresses = find_cluster(arguments, min(_MAX_DISCOVERY_SECONDS, arguments.deadline))
        if addresses is None:
            raise UsageError(
                f"no cluster specified; use --target HOST:PORT, --config FILE or ${VARIABLE}."
            )
        operation: Operation = arguments.operation
        return asyncio.run(operation(arguments, addresses))
    except ClerkError as error:
        return fail(error)


@asynccontextmanager
async def _clerk(arguments: argparse.Namespace, addresses: Addresses) -> AsyncIterator[Clerk]:
    cluster = Cluster(addresses)
    try:
        yield Clerk(cluster, deadline=arguments.deadline)
    finally:
        await cluster.close()


async def _get(arguments: argparse.Namespace, addresses: Addresses) -> int:
    async with _clerk(arguments, addresses) as clerk:
        value = await clerk.get(_encode(arguments.key))
    if value is None:
        return fail(f"no key {arguments.key!r}")
    if sys.stdout.isatty():
        print(printable(value))
    else:
        sys.stdout.buffer.write(value)
        sys.stdout.buffer.flush()
    return 0


async def _put(arguments: argparse.Namespace, addresses: Addresses) -> int:
    async with _clerk(arguments, addresses) as clerk:
        await clerk.put(_encode(arguments.key), _encode(arguments.value))
    return 0


async def _append(arguments: argparse.Namespace, addresses: Addresses) -> int:
    async with _clerk(arguments, addresses) as clerk:
        print(await clerk.append(_encode(arguments.key), _encode(arguments.value)))
    return 0


async def _delete(arguments: argparse.Namespace, addresses: Addresses) -> int:
    async with _clerk(arguments, addresses) as clerk:
        existed = await clerk.delete(_encode(arguments.key))
    return 0 if existed else fail(f"no key {arguments.key!r}")


async def _scan(arguments: argparse.Namespace, addresses: Addresses) -> int:
    end = None if arguments.end is None else _encode(arguments.end)
    async with _clerk(arguments, addresses) as clerk:
        async for page in clerk.scan_pages(_encode(arguments.start), end, arguments.limit):
            sys.stdout.write(_lines_of(page))
    return 0


def _lines_of(pairs: Sequence[tuple[bytes, bytes]]) -> str:
    text = b"".join([b"%b\t%b\n" % pair for pair in pairs])
    if len(text.translate(None, _PLAIN_BYTES)) == len(b"\t\n") * len(pairs):
        return text.decode()
    return "".join([f"{printable(key)}\t{printable(value)}\n" for key, value in pairs])


async def _member(arguments: argparse.Namespace, addresses: Addresses) -> int:
    if arguments.action == "list":
        return await _list_members(addresses)
    change, outcome = _MEMBERSHIP_CHANGES[arguments.action]
    async with _clerk(arguments, addresses) as clerk:
        await clerk.change(change, arguments.node)
    print(f"node{arguments.node} {outcome}")
    return 0


async def _list_members(addresses: Addresses) -> int:
    addresses, responses = await _poll_members(addresses)
    newest = _reference(responses)
    if newest is None:
        return fail("no node responds")
    rows = []
    for node in sorted({*newest.voters, *newest.learners}):
        kind = "voter" if node in newest.voters else "learner"
        address = addresses.get(node, "unknown address")
        role = "leader" if newest.leader == f"node{node}" else ""
        rows.append([f"node{node}", kind, str(address), role])
    _print_table(rows, ("", "", "", ""))
    return 0


async def _back_up(arguments: argparse.Namespace, addresses: Addresses) -> int:
    inputs = [arguments.config] if arguments.config else []
    check_outputs([OutputFile("backup", arguments.file, ProtectedKind.BACKUP)], inputs)
    async with _clerk(arguments, addresses) as clerk:
        chunks = [chunk async for chunk in clerk.stream_backup()]
    try:
        with replace_durably(arguments.file) as file:
            size = write_backup(file, chunks)
    except OSError as error:
        raise UsageError(f"cannot write {arguments.file}: {error.strerror}.") from None
    print(f"{arguments.file}: {size:,} bytes")
    return 0


async def _status(arguments: argparse.Namespace, addresses: Addresses) -> int:
    _, responses = await _poll_members(addresses)
    reports, reference = _successful(responses), _reference(responses)
    problems = []
    for node, response in responses.items():
        name = f"node{node}"
        if isinstance(response, NodeReport):
            failure, fields = response.failure, response.to_json()
        else:
            failure, fields = str(response), {"name": name, "failure": str(response)}
        if arguments.json:
            print(json.dumps(fields))
        elif reference is not None and node in reference.removed:
            is_running = isinstance(response, NodeReport)
            problems.append(f"{name}: was removed{'; stop its process' if is_running else ''}")
        elif failure:
            problems.append(safe_text(f"{name}: {failure}"))
        elif isinstance(response, NodeReport) and response.unproven:
            problems.append(f"{name}: {response.problem}")
    if not arguments.json:
        _print_table(list(map(_status_row, reports)), _STATUS_NAMES, _STATUS_NUMBERS)
    for problem in problems:
        print(problem)
    return 0 if reports else 1


def _status_row(report: NodeReport) -> list[str]:
    role = "failed" if report.failure else report.role
    numbers = map(str, (report.term, report.commit, report.applied, report.keys))
    return [report.name, role, *numbers, duration_text(report.fdatasync_p99)]


async def _health(arguments: argparse.Namespace, addresses: Addresses) -> int:
    addresses, responses = await _poll_members(addresses)
    reference = _reference(responses)
    problems = [
        f"node{node}: {problem}"
        for node, response in responses.items()
        if (problem := _node_problem(node, response, reference))
    ]
    async with _clerk(arguments, addresses) as clerk:
        try:
            await clerk.get(b"")
        except ClerkError as error:
            print(f"unavailable: {error}", *problems, sep="\n")
            return 1
    state = "degraded" if problems else "healthy"
    if reference is not None and reference.leader:
        state += f": {reference.leader} leads"
    print(state, *problems, sep="\n")
    return 1 if problems else 0


def _node_problem(
    node: int, response: NodeReport | BaseException, reference: NodeReport | None
) -> str:
    """Describe a node's problem, or return '' if it has none."""
    if reference is not None:
        if isinstance(response, NodeReport) and response.cluster != reference.cluster:
            return f"belongs to another cluster: {response.failure or 'empty its directory'}"
        if node not in (*reference.voters, *reference.learners):
            return ""
    return response.problem if isinstance(response, NodeReport) else str(response)


async def _poll_members(addresses: Addresses) -> tuple[Addresses, Responses]:
    """Poll the nodes in ``addresses``, and the members that a configuration file does not list.

    Return all known addresses, and a response or an error for each node.
    """
    responses = await _poll_nodes(addresses)
    reference = _reference(responses)
    if reference is None:
        return addresses, responses
    unlisted = {*reference.voters, *reference.learners} - addresses.keys()
    if not unlisted:
        return addresses, responses
    known: Addresses = {}
    source = next(node for node, response in responses.items() if response is reference)
    with suppress(ClerkError):
        known = read_addresses(await discover([addresses[source]]))
    found = {node: known[node] for node in unlisted & known.keys()}
    responses |= dict.fromkeys(sorted(unlisted), ClerkError("its address is unknown"))
    return addresses | found, responses | await _poll_nodes(found)


def _reference(responses: Responses) -> NodeReport | None:
    """Return the report whose cluster ID and member list are taken as correct."""
    reports = _successful(responses)
    return max(reports, key=lambda report: (not report.problem, report.commit), default=None)


async def _poll_nodes(addresses: Addresses) -> Responses:
    requests = map(fetch_report, addresses.values())
    responses = await asyncio.gather(*requests, return_exceptions=True)
    return dict(zip(addresses, responses, strict=True))


def _successful(responses: Responses) -> list[NodeReport]:
    return [response for response in responses.values() if isinstance(response, NodeReport)]


def _print_table(
    rows: list[list[str]], text_headings: Sequence[str], number_headings: Sequence[str] = ()
) -> None:
    print_blocks(Table((*text_columns(*text_headings), *number_columns(*number_headings)), rows))


def _encode(argument: str) -> bytes:
    return argument.encode("utf-8", "surrogateescape")


def printable(data: bytes) -> str:
    r"""Decode as UTF-8, escaping invalid bytes (``\xff``), control characters and backslashes."""
    text = data.replace(b"\\", b"\\\\").decode("utf-8", "backslashreplace")
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in text
    )
