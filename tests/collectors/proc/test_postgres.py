"""The query that PostgreSQL works at, read from a program that keeps it as PostgreSQL does."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.proc.postgres import query_for, query_of, transaction_holder
from kvtop.linux.procfs import proc_bytes
from tests.collectors.helpers import processes, until

DATABASE = """
#include <stdio.h>
#include <unistd.h>
const char *debug_query_string = "select name\\n  from rooms\\x1b[m";
int main(void) { puts("ready"); fflush(stdout); sleep(60); }
"""


@pytest.mark.parametrize("link", ["-fPIE", "-no-pie"])
def test_the_query_of_a_database_is_read_from_its_memory(tmp_path: Path, link: str) -> None:
    compiler = shutil.which("cc") or pytest.skip("needs a C compiler")
    program = str(tmp_path / "postgres")
    subprocess.check_output(
        [compiler, "-rdynamic", link, "-x", "c", "-", "-o", program], input=DATABASE.encode()
    )
    named = ["bash", "-c", f'exec -a "postgres: anna shop ::1(55) SELECT" {program}']
    with processes(named, ["sleep", "60"]) as (database, other):
        assert database.stdout is not None and database.stdout.readline()
        assert query_of(database.pid) == "select name from rooms\\x1b[m"
        assert query_of(other.pid) == ""
        assert query_for(os.getpid(), {55}) == (query_of(database.pid), "")
        assert query_for(os.getpid(), {5}) == ("", "")
    assert query_of(database.pid) == "", "it has ended"


def test_literals_are_removed_before_the_query_is_joined_and_shortened(tmp_path: Path) -> None:
    compiler = shutil.which("cc") or pytest.skip("needs a C compiler")
    query = f"update users -- it's\\n set pin = 1234, token = '{'secret ' * 1000}'"
    source = re.sub(r'"select .*"', lambda match: f'"{query}"', DATABASE)
    program = str(tmp_path / "postgres")
    subprocess.check_output(
        [compiler, "-rdynamic", "-x", "c", "-", "-o", program], input=source.encode()
    )

    with processes([program]) as (database,):
        assert database.stdout is not None and database.stdout.readline()

        assert query_of(database.pid) == "update users set pin = ?, token = ?"


@pytest.mark.parametrize(
    ("titles", "expected"),
    [
        (["anna shop [local] idle in transaction", "anna shop ::1(55) idle"], "PID {0} (idle in t"),
        (["anna shop [local] SELECT", "15/main: bo shop 10.0.0.2(5) UPDATE"], "PID {0} or PID {1}"),
        (["checkpointer ", "anna shop [local] UPDATE waiting"], ""),
        (["anna shop [local] UPDATE waiting"] * 2, "one that waits as well (deadlock)"),
        (["anna shop [local] UPDATE"] * 4, "one of 4 transactions"),
    ],
)
async def test_whose_transaction_is_waited_for(titles: list[str], expected: str) -> None:
    commands = [["bash", "-c", 'exec -a "$0" sleep 60', f"postgres: {one}"] for one in titles]
    with processes(*commands, ["sleep", "60"]) as (*others, waits):
        pids = [one.pid for one in others]
        await until(lambda: all(proc_bytes(f"{pid}/cmdline")[:9] == b"postgres:" for pid in pids))
        holder = transaction_holder(waits.pid)
    assert holder.startswith(expected.format(*pids))
    assert bool(holder) == bool(expected)
