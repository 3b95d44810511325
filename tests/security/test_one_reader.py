"""Collectors open a target's files through `kvtop.linux.gateway`, and nowhere else."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvtop.collectors

COLLECTORS = Path(kvtop.collectors.__file__).parent
NOT_OF_TARGETS = {
    ("bpf/program.py", "types_path"): "the kernel's BTF",
    ("cluster/catalog.py", "path_of(name)"): "a description that comes with kvtop",
    ("cluster/certificates.py", "path"): "the user's certificates",
    ("command.py", "Path(program)"): "the command that the user wants to run",
    (
        "perf/rewriter/raw_buffer.py",
        "source",
    ): "a descriptor from the gateway, by its path in /proc",
    ("trace/tracepoints.py", "(root / 'events' / system / name / 'format')"): "tracefs",
    ("perf/control.py", "descriptors.borrow(number)"): "an event of kvtop's own perf",
    ("perf/drain.py", "os.dup(source)"): "a pipe",
    ("perf/drain.py", "closed"): "a pipe",
    ("perf/stream.py", "source"): "a pipe",
    ("perf/stream.py", "sink"): "a pipe",
    ("runtime_sampler/launch.py", "self.reports"): "a pipe",
    ("runtime_sampler/launch.py", "writer"): "a pipe",
    ("runtime_sampler/sampler.py", "descriptor"): "a descriptor that kvtop has sent",
    ("runtime_sampler/sampler.py", "descriptors[0]"): "a descriptor that kvtop has sent",
    ("runtime_sampler/discovery.py", "self._open(process, 'maps')"): "a file of the kernel",
}
"""What a module may open by itself, and why a target cannot choose that file."""
SAFE_STARTS = "gateway.", "memfd_create(", "__file__", "/proc/", "/sys/", "/dev/kmsg"
LINKS_IN_PROC = "/root", "/cwd", "/fd/", "/exe", "/map_files"
OPENS_NO_PATH = "DwarfReader", "self._failed_exits", "self._oom_kills"


def opened_in(source: str) -> Iterator[str]:
    """Yield the expression for each file that is opened, unless that is plainly safe."""
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call):
            continue
        receiver, _, name = ast.unparse(call.func).rpartition(".")
        if name not in ("open", "FileIO", "read_text", "read_bytes") or receiver in OPENS_NO_PATH:
            continue
        file = ast.unparse(call.args[0]) if receiver in ("", "os", "io") else receiver
        start = file.removeprefix("Path(").removeprefix("f'").removeprefix("'")
        if not start.startswith(SAFE_STARTS) or any(link in file for link in LINKS_IN_PROC):
            yield file


@pytest.mark.live
def test_no_collector_opens_a_targets_file_by_itself() -> None:
    opened = {
        (str(module.relative_to(COLLECTORS)), file)
        for module in COLLECTORS.rglob("*.py")
        for file in opened_in(module.read_text())
    }
    assert opened == NOT_OF_TARGETS.keys()


@pytest.mark.parametrize(
    "call",
    ["open(log)", "os.open(log, 0)", "log.read_text()", "FileIO(f'/proc/{pid}/root/{log}')"],
)
def test_a_plain_open_is_found(call: str) -> None:
    assert list(opened_in(call))
