"""Queries and blocking transactions, read from stand-ins for PostgreSQL's processes."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.collectors.proc.postgres import (
    is_idle_in_transaction,
    query_of,
    query_of_client,
    session_holding_lock,
)
from kvtop.collectors.proc.sockets import _Namespace
from kvtop.linux.procfs import proc_bytes
from kvtop.linux.sock_diag import Connection, open_netlink
from tests.collectors.helpers import processes, until
from tests.environment import tool

pytestmark = pytest.mark.live

UNKNOWN_PID = 2**22 + 1  # above the highest pid_max
ROW_LOCK, ADVISORY_LOCK = 0x03000005, 0x0300000A
BACKEND_SOURCE = """
#include <stdio.h>
#include <unistd.h>
const char *debug_query_string = "QUERY";
unsigned event = EVENT, *my_wait_event_info = &event;
int main(void) { puts("ready"); fflush(stdout); sleep(60); }
"""


@contextmanager
def backend(
    directory: Path,
    query: str,
    link_option: str = "-fPIE",
    port: int = 55,
    fds: Sequence[int] = (),
    activity: str = "SELECT",
    event: int = 0,
) -> Iterator[int]:
    """Run a program that holds a query (in C syntax) as PostgreSQL does, and yield its PID."""
    compiler = "cc"
    tool(compiler).require()
    program = str(directory / "postgres")
    subprocess.check_output(
        [compiler, "-rdynamic", link_option, "-x", "c", "-", "-o", program],
        input=BACKEND_SOURCE.replace("EVENT", str(event)).replace("QUERY", query).encode(),
    )
    title = f"postgres: anna shop 127.0.0.1({port}) {activity}"
    with subprocess.Popen(
        [title], executable=program, stdout=subprocess.PIPE, pass_fds=fds
    ) as process:
        try:
            assert process.stdout is not None and process.stdout.readline()
            yield process.pid
        finally:
            process.kill()


class Client(NamedTuple):
    port: int
    server_fd: int
    server_ends: list[Connection]


@pytest.fixture
def client() -> Iterator[Client]:
    """Open a TCP connection, and find its other end as kvtop does."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as own_end,
        listener.accept()[0] as server_end,
        open_netlink(os.getpid()) or pytest.fail("no sock_diag") as netlink,
    ):
        namespace = _Namespace(netlink)
        namespace.refresh(os.getpid(), now=0, budget=1)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        ends = namespace.server_ends([os.fstat(own_end.fileno()).st_ino], address)
        yield Client(own_end.getsockname()[1], server_end.fileno(), ends)


@pytest.mark.parametrize("link_option", ["-fPIE", "-no-pie"])
def test_the_query_is_read_from_memory_and_sanitized(tmp_path: Path, link_option: str) -> None:
    with backend(tmp_path, r"select name\n  from rooms\x1b[m", link_option) as pid:
        assert query_of(pid) == r"select name from rooms\x1b[m"


@pytest.mark.parametrize("activity", ["idle in transaction", "idle", "SELECT"])
def test_the_title_tells_whether_a_transaction_is_left_open(tmp_path: Path, activity: str) -> None:
    with backend(tmp_path, "", activity=activity) as pid:
        assert is_idle_in_transaction(pid) is (activity == "idle in transaction")


def test_another_program_has_no_query() -> None:
    with processes(["sleep", "60"]) as (other,):
        assert query_of(other.pid) == ""


def test_a_backend_that_has_exited_has_no_query(tmp_path: Path) -> None:
    with backend(tmp_path, "select name from rooms") as pid:
        assert query_of(pid)

    assert query_of(pid) == ""


def test_a_backend_is_found_by_its_connection(tmp_path: Path, client: Client) -> None:
    server = target = os.getpid()
    with backend(tmp_path, "select pay", port=client.port, fds=[client.server_fd]):
        assert query_of_client(server, target, client.server_ends) == ("select pay", "")


def test_the_query_of_another_client_with_the_same_address_is_not_read(
    tmp_path: Path, client: Client
) -> None:
    server = target = os.getpid()
    with backend(tmp_path, "select pay", port=client.port):
        assert query_of_client(server, target, client.server_ends) == ("", "")


@pytest.mark.parametrize(
    ("has_same_owner", "is_sender", "detail"),
    [(False, False, "SELECT"), (False, True, "select pay"), (True, False, "select pay")],
)
def test_the_blocking_query_is_shown_only_to_its_sender_and_the_servers_owner(
    tmp_path: Path, client: Client, has_same_owner: bool, is_sender: bool, detail: str
) -> None:
    target = os.getpid() if has_same_owner else UNKNOWN_PID
    fds = [client.server_fd] if is_sender else []
    with (
        backend(tmp_path, "select pay", port=client.port, fds=fds) as holder,
        processes(["sleep", "60"]) as (blocked,),
    ):
        assert (
            session_holding_lock(blocked.pid, target, client.server_ends)
            == f"PID {holder} ({detail})"
        )


def test_literals_are_removed_before_the_query_is_joined_and_shortened(tmp_path: Path) -> None:
    query = f"update users -- it's\\n set pin = 1234, token = '{'secret ' * 1000}'"

    with backend(tmp_path, query) as pid:
        assert query_of(pid) == "update users set pin = ?, token = ?"


IN_TRANSACTION, IDLE = "anna shop [local] idle in transaction", "anna shop ::1(55) idle"


@pytest.mark.parametrize(
    ("event", "titles", "expected"),
    [
        (ROW_LOCK, [IN_TRANSACTION, IDLE], "PID {0} (idle in transaction)"),
        (
            ROW_LOCK,
            ["anna shop [local] SELECT", "15/main: bo shop 10.0.0.2(5) UPDATE"],
            "PID {0} or PID {1}",
        ),
        (ROW_LOCK, ["checkpointer ", "anna shop [local] UPDATE waiting"], ""),
        (ROW_LOCK, ["walsender anna ::1(56) streaming 0/3000148"], ""),
        # A prepared transaction holds its locks without a session, so this is no deadlock.
        (ROW_LOCK, ["anna shop [local] UPDATE waiting"] * 2, ""),
        (ROW_LOCK, ["anna shop [local] UPDATE"] * 4, "one of 4 sessions"),
        (ADVISORY_LOCK, [IDLE, "anna shop [local] SELECT waiting"], "PID {0} (idle)"),
        (ADVISORY_LOCK, [IN_TRANSACTION, IDLE], "PID {0} or PID {1}"),
    ],
)
async def test_the_blocking_session_is_inferred_from_process_titles(
    tmp_path: Path, event: int, titles: list[str], expected: str
) -> None:
    commands = [["bash", "-c", 'exec -a "$0" sleep 60', f"postgres: {title}"] for title in titles]
    with (
        processes(*commands) as siblings,
        backend(tmp_path, "", activity="SELECT waiting", event=event) as blocked,
    ):
        pids = [sibling.pid for sibling in siblings]
        await until(lambda: all(proc_bytes(f"{pid}/cmdline")[:9] == b"postgres:" for pid in pids))

        assert session_holding_lock(blocked, blocked) == expected.format(*pids)
