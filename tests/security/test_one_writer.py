"""Only kvtop.linux.output_files creates, changes or removes files for the user."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import kvtop

PACKAGE = Path(kvtop.__file__).parent
EXEMPT = {
    "linux/output_files.py": "the writer",
    "workload/storage/": "the store's data, in a directory that was checked before it started",
    "workload/supervisor/": "the same directory",
    "workload/etcd/cluster.py": "the same directory",
    "linux/disk_space.py": "nothing: it tests the flags of a target's descriptors",
    "util/process.py": "/proc/self/task/TID/comm",
    "linux/reaper.py": "its own name and command line in /proc",
    "linux/scheduling.py": "/proc/PID/autogroup",
    "linux/open_broker_worker.py": "the result of a stat call, into the memory of perf script",
    "cli/streams.py": "/dev/null and the standard streams",
    "collectors/perf/annotate/perf_data.py": "a private temporary directory",
    "symbols/dwarf/helper.py": "its own oom_score_adj in /proc",
}
"""Paths in the package that may write by themselves, and what they write."""

WRITING_METHODS = {
    *("write_text", "write_bytes", "touch", "mkdir", "makedirs", "mkfifo", "mknod"),
    *("unlink", "rmdir", "rename", "symlink_to", "hardlink_to", "chmod", "chown"),
}
WRITING_FUNCTIONS = {
    "os": {"replace", "remove", "link", "symlink", "truncate", "creat"},
    "shutil": {"copy", "copy2", "copyfile", "copytree", "move", "rmtree"},
}
WRITING_NAMES = re.compile(r"O_(WRONLY|RDWR|CREAT|TRUNC|APPEND)|(Rotating|Watched)?FileHandler")
WRITING_MODE = re.compile(r"[rbt]*[wax+][bt+]*")


def opens_for_writing(call: ast.Call) -> bool:
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    constants = [argument.value for argument in arguments if isinstance(argument, ast.Constant)]
    return any(WRITING_MODE.fullmatch(str(constant)) for constant in constants)


def is_writing_call(call: ast.Call) -> bool:
    owner, _, name = ast.unparse(call.func).rpartition(".")
    if name == "open":
        return opens_for_writing(call)
    if name in WRITING_FUNCTIONS.get(owner, ()):
        return True
    if not owner:
        return False
    if name == "replace":  # Path.replace takes one argument, str.replace two
        return len(call.args) == 1 and not call.keywords
    return name in WRITING_METHODS


def writes(node: ast.AST) -> bool:
    match node:
        case ast.Call():
            return is_writing_call(node)
        case ast.Attribute(attr=name) | ast.alias(name=name):
            return WRITING_NAMES.fullmatch(name) is not None
    return False


def writing_lines(source: str) -> list[int]:
    return sorted({node.lineno for node in ast.walk(ast.parse(source)) if writes(node)})


@pytest.mark.live
def test_no_other_module_writes_files() -> None:
    modules = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}

    offenders = [
        f"{name}:{line}"
        for name, path in modules.items()
        if not name.startswith(tuple(EXEMPT))
        for line in writing_lines(path.read_text())
    ]

    assert offenders == [], "use kvtop.linux.output_files"


@pytest.mark.parametrize(
    "source",
    [
        "open(name, 'w')",
        "path.open(mode='ab')",
        "gzip.open(name, 'r+b')",
        "os.open(name, os.O_WRONLY)",
        "path.write_text(text)",
        "path.parent.mkdir()",
        "path.replace(other)",
        "shutil.copyfile(source, copy)",
        "from logging.handlers import RotatingFileHandler",
    ],
)
def test_check_finds_a_write(source: str) -> None:
    assert writing_lines(source) == [1]


@pytest.mark.parametrize("source", ["path.open('rb')", "text.replace('a', 'b')", "write_text(x)"])
def test_check_allows_other_calls(source: str) -> None:
    assert writing_lines(source) == []
