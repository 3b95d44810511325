"""Runs the commands of every documentation page, in order and in a real terminal."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.collectors.helpers import kvtop
from tests.docs.pages import Block, blocks, english_pages, page_id
from tests.docs.sandbox import open_sandbox
from tests.environment import needs_perf

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    needs_perf,
]


@pytest.fixture(scope="session")
def recording(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record a short run of the cluster, to stand in for any recording that a page mentions."""
    path = tmp_path_factory.mktemp("docs") / "out.kvtop"
    kvtop("--once", "--duration", "4", "--record", path, check=True)
    return path


@pytest.fixture(scope="session")
def perf_data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Record a profile of about one second that includes the C library's malloc."""
    path = tmp_path_factory.mktemp("docs") / "perf.data"
    subprocess.run(
        [
            *("perf", "record", "-q", "-g", "-F", "999", "-e", "cpu-clock", "-o", path),
            "--user-callchains",  # On Linux 7.3, an ordinary user gets no stacks without it.
            *("--", sys.executable, "-c", "x = b'ab'\nfor i in range(6_000_000): x * 400"),
        ],
        check=True,
        timeout=60,
    )
    return path


def shell_blocks(page: Path) -> list[Block]:
    return [block for block in blocks(page) if block.is_shell]


PAGES_WITH_COMMANDS = [
    pytest.param(page, id=page_id(page))
    for page in english_pages()
    if any(not block.skip_reason for block in shell_blocks(page))
]


@pytest.mark.parametrize("page", PAGES_WITH_COMMANDS)
def test_documented_commands_succeed(
    page: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    script = "".join(block.text for block in shell_blocks(page))
    with open_sandbox(tmp_path, script, request.getfixturevalue) as sandbox:
        for block in shell_blocks(page):
            if block.skip_reason:
                continue
            if block.is_background:
                sandbox.start(block.text)
                continue
            exit_code, output = sandbox.run(block.text)
            assert exit_code == 0, f"{block.location} failed:\n{block.text}\n{output[-3000:]}"
