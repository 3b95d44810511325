"""Runs the examples of every ``--help`` text and the commands in the perf guide's tables.

They run through the installed commands, in a terminal. `tests.docs.examples` has what they must do.
"""

from __future__ import annotations

import argparse
import re
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.cli.command_table import PROGRAMS as STORE_PROGRAMS
from kvtop.cli.command_table import SHORT_HELP
from kvtop.cli.main import command_parser
from tests.collectors.helpers import installed, kvtop
from tests.commands.test_completion import every_parser
from tests.docs.examples import (
    CLICKHOUSE,
    GUIDE_EXAMPLES,
    HELP_EXAMPLES,
    NOT_RUN,
    SERVICE,
    Expected,
)
from tests.docs.pages import PROGRAMS, ROOT
from tests.docs.sandbox import Sandbox, open_sandbox
from tests.e2e.test_perf_guide import copy_test_conf
from tests.environment import needs_perf, needs_tool
from tests.fleet.clickhouse.hosts import busy_host, push
from tests.fleet.clickhouse.servers import PROGRAM as CLICKHOUSE_SERVER
from tests.fleet.clickhouse.servers import running_shards

EXAMPLES = HELP_EXAMPLES | GUIDE_EXAMPLES
PARSERS = [*every_parser(), *map(command_parser, STORE_PROGRAMS)]
SAMPLE_PROGRAMS = Path(__file__).with_name("programs")
_NAMES_PROGRAM = re.compile(rf"\b({'|'.join(PROGRAMS)})\b")
_SECONDS_PER_HOUR = 3600


def examples_in(text: str) -> list[str]:
    """Return the commands on the indented lines of a help text. Two spaces begin a remark."""
    indented = re.findall(r"^(?:usage:)? +(\S.*?)(?:  .*)?$", text, re.MULTILINE)
    return [command for command in indented if _NAMES_PROGRAM.search(command)]


def examples_of(parser: argparse.ArgumentParser) -> list[str]:
    return examples_in(f"{parser.description or ''}\n{parser.epilog or ''}")


def guide_commands() -> list[str]:
    """Return the code spans in the guide's tables, except for names of files and classes."""
    lines = (ROOT / "docs/perf-guide.md").read_text().splitlines()
    spans = re.findall("`([^`]+)`", "\n".join(line for line in lines if line.startswith("|")))
    return [span for span in spans if " " in span or span in PROGRAMS or "examples/" in span]


def test_every_example_has_an_expectation_or_a_reason_not_to_run() -> None:
    in_help = [example for parser in PARSERS for example in examples_of(parser)]
    documented = {*examples_in(SHORT_HELP), *in_help, *guide_commands()}

    assert documented == EXAMPLES.keys() | NOT_RUN.keys()


def test_every_expectation_checks_some_output() -> None:
    assert [name for name, each in EXAMPLES.items() if not (each.output or each.files)] == []


@pytest.mark.live
@pytest.mark.parametrize("parser", PARSERS, ids=lambda parser: parser.prog)
def test_the_installed_command_prints_its_help(parser: argparse.ArgumentParser) -> None:
    program, *words = parser.prog.split()

    text = subprocess.check_output([installed(program), *words, "--help"], text=True)

    assert f"usage: {parser.prog}" in text
    assert all(example in text for example in examples_of(parser))


@pytest.fixture(scope="module")
def app(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("examples") / "app"
    subprocess.run(["gcc", "-g", "-o", path, SAMPLE_PROGRAMS / "app.c"], check=True)
    return path


@pytest.fixture(scope="module")
def perf_data(app: Path) -> Path:
    path = app.with_name("perf.data")
    options = "-q", "-g", "-F", "999", "-e", "cpu-clock", "--user-callchains"
    subprocess.run(["perf", "record", *options, "-o", path, app], check=True)
    return path


@pytest.fixture(scope="module")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("examples") / "shop.kvtop"
    kvtop("record", "-o", path, sys.executable, SAMPLE_PROGRAMS / "shop.py", check=True)
    return path


@pytest.fixture(scope="module")
def command_recording(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record a program that serves no requests, so that it is compared by its run time."""
    path = tmp_path_factory.mktemp("examples") / "command.kvtop"
    program = "def parse(): sum(i * i for i in range(3_000_000))\nparse()"
    kvtop("record", "-o", path, "--", sys.executable, "-c", program, check=True)
    return path


@pytest.fixture
def long_recording() -> Path:
    """A server's run with enough samples for a route's table."""
    return ROOT / "corpus/recordings/n-plus-one.kvtop"


@pytest.fixture
def steady_recording() -> Path:
    """A server's run with so little noise that it can pass a gate."""
    return ROOT / "corpus/recordings/ok-datasette.kvtop"


@pytest.fixture(scope="module")
def clickhouse(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield ``HOST:PORT/DATABASE`` of a server with data from all times of day."""
    if CLICKHOUSE_SERVER is None:
        pytest.skip("clickhouse-server is not installed")
    with running_shards(tmp_path_factory.mktemp("clickhouse"), count=1) as (server,):
        address = f"{server.name}/kvtop"
        for hours in range(0, 30, 3):
            host = busy_host(["parse"], age=hours * _SECONDS_PER_HOUR)
            push(f"clickhouse://{address}?service=shop", host)
        yield address


def script_of(example: str, expected: Expected) -> str:
    for placeholder, value in expected.replace.items():
        assert placeholder in example
        example = example.replace(placeholder, value)
    return f"{example}\n{expected.then}".strip()


def prepare(sandbox: Sandbox, app: Path) -> None:
    """Add the programs that the examples name, and let each example run to its own end."""
    (sandbox.directory / "app").symlink_to(app)
    (sandbox.directory / "bin").symlink_to(Path(sys.executable).parent)
    copy_test_conf(sandbox.directory)
    del sandbox.environment["KVTOP_DURATION"]
    sandbox.environment.pop("COLORTERM", None)  # So that kvtop doctor has something to report.
    sandbox.gates_may_fail = False


@pytest.mark.live
@needs_perf
@needs_tool("gcc")
@pytest.mark.parametrize(
    "example", [pytest.param(name, marks=each.marks) for name, each in EXAMPLES.items()]
)
def test_an_example_does_what_it_says(
    example: str, app: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    expected = EXAMPLES[example]
    script = script_of(example, expected)
    if CLICKHOUSE in script:
        script = script.replace(CLICKHOUSE, request.getfixturevalue("clickhouse"))

    def input_file(name: str) -> Path:
        path: Path = request.getfixturevalue(expected.recording if name == "recording" else name)
        return path

    with open_sandbox(tmp_path, f"{expected.before}\n{script}", input_file) as sandbox:
        prepare(sandbox, app)
        if SERVICE in script:
            service = tmp_path / f"shop-{secrets.token_hex(4)}"
            sandbox.start_server(service)
            script = script.replace(SERVICE, service.name)
        if expected.before:
            exit_code, output = sandbox.run(expected.before)
            assert exit_code == 0, output
        if expected.beside:
            sandbox.start(expected.beside)
        if expected.ready:
            exit_code, output = sandbox.run(expected.ready)
            assert exit_code == 0, output

        quit_on = (expected.output, expected.quit_key) if expected.quit_key else None
        exit_code, output = sandbox.run(script, quit_on=quit_on)

    assert exit_code in expected.exit_codes, output[-3000:]
    assert re.search(expected.output, output), output[-3000:]
    assert not re.search("Traceback|(?i:internal error)", output), output[-3000:]
    for name, content in expected.files.items():
        assert re.search(content, (sandbox.directory / name).read_text()), name
