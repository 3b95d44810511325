"""Explains what a stack lacks: the likely cause and the remedy, one short clause each."""

from __future__ import annotations

import os
import re
import shutil
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path

from kvtop.collectors.perf.errors import permission_hint
from kvtop.events import StackIssue, StackIssueKind
from kvtop.linux.procfs import proc_text
from kvtop.profile.frames import UNKNOWN_SYMBOL, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.symbols.perf_map import has_perf_map
from kvtop.symbols.runtimes import runtime_of

IssueKey = tuple[StackIssueKind, str]
"""The kind, and the object that is at fault."""
_BUILD_ANEW = "build it with -fno-omit-frame-pointer, or if it is static with -Wl,--eh-frame-hdr"
"""Where DWARF does not help: static programs are linked without the table that perf unwinds by."""
KERNEL_SPACE = 0xFF << 56
"""Where the kernel's addresses begin; what is less and has the highest bit set is no address."""
KERNEL_OBJECT = "[kernel]"
_NO_STACK = "no stack"
_PYTHON_CODE = "Python functions"
_PYTHON = re.compile(r"(lib)?python[\d.]*[dt]?(\.so[\d.]*)?")
_DELETED = "(deleted)"
JIT_CODE = re.compile(
    r"perf-\d+\.map|anon|anon_hugepage\b.*|memfd:.*|zero|SYSV[0-9a-f]+"
    r"|\[(anon|heap|stack)\b.*\]|jit"
)
_DIRECTORY_OF_JIT_NAMES = Path("/tmp")  # whatever TMPDIR says
_AGAIN = "then start kvtop again"
_IN_BUFFER = (
    "names of Python functions still in a buffer of the program",
    "let it call ctypes.CDLL(None).fflush(None) once a second",
)
_DWARF_GRAPH = "--call-graph dwarf"
TRY_DWARF = f"try {_DWARF_GRAPH}"
TRY_FP = "try --call-graph fp"
COPY_MORE = f"try {_DWARF_GRAPH},65528, or --call-graph fp if built with -fno-omit-frame-pointer"
_MAX_STACK = "kernel.perf_event_max_stack"
"""The most frames of a stack that the kernel passes on; also stands for the object at fault."""
MORE_FRAMES = f"quit kvtop and every other perf, run sudo sysctl {_MAX_STACK}=1024, {_AGAIN}"
"""The kernel refuses to change it while anybody records stacks."""
_NO_REMEDY = "none is known"


def find_stack_issues(table: StackTable, stack: int) -> tuple[IssueKey, ...]:
    """What a stack lacks; nothing if it is whole and its leaf has a name."""
    broken, unresolved = table.is_truncated(stack), table.has_unsymbolized_leaf(stack)
    if not broken and not unresolved:
        return ()
    frames = [table.frame(f) for f in table.frames(stack)]
    flaws: list[IssueKey] = []
    if broken:
        # Where unwinding went astray stand addresses that are in no file.
        astray = (UNKNOWN_SYMBOL, KERNEL_OBJECT)
        known = [f for f in frames if f.symbol != UNKNOWN_SYMBOL or f.object not in astray]
        known = known or [f for f in frames if f.object == KERNEL_OBJECT]
        culprit = known[0].object if known else _NO_STACK
        if known and known[0].kind is FrameKind.MANAGED:
            culprit = _PYTHON_CODE
        flaws.append(
            (StackIssueKind.TRUNCATED, _MAX_STACK if len(frames) >= max_stack_depth() else culprit)
        )
    if unresolved:
        flaws.append((StackIssueKind.UNSYMBOLIZED_LEAF, frames[-1].object if frames else _NO_STACK))
    return tuple(flaws)


@cache
def max_stack_depth() -> int:
    """The most frames of a stack that the kernel passes on; fixed while perf records."""
    return int(proc_text(f"sys/{_MAX_STACK.replace('.', '/')}") or 127)


class StackIssueCounts:
    """Samples by flaw since the start; the number of different ones is bounded."""

    def __init__(self, shown: Mapping[str, str]) -> None:
        """``shown`` has the names by which users know some objects."""
        self._shown = shown
        self._counts: Counter[IssueKey] = Counter()
        self._past: Counter[StackIssueKind] = Counter()

    def archive(self) -> None:
        """Go on counting, but explain no more what was so far: it had other causes."""
        for (kind, _), count in self._counts.items():
            self._past[kind] += count
        self._counts.clear()

    def add(self, flaws: tuple[IssueKey, ...], samples: int) -> None:
        for kind, culprit in flaws:
            known = (kind, culprit) in self._counts or len(self._counts) < 64
            self._counts[kind, culprit if known else "others"] += samples

    def total(self, kind: StackIssueKind) -> int:
        return self._past[kind] + sum(n for (k, _), n in self._counts.items() if k is kind)

    def explained(
        self, call_graph: str, jit_dumps: bool = False, lost: int = 0, dwarf_fails: bool = False
    ) -> tuple[StackIssue, ...]:
        """Every flaw with cause and remedy, the most frequent first.

        ``jit_dumps``: whether a target writes the names of its compiled functions to a dump.
        ``lost``: samples that perf said it had no room for. ``dwarf_fails``: it was tried.
        """
        flaws = [
            StackIssue(
                kind,
                culprit,
                samples,
                *_explain(kind, culprit, call_graph, jit_dumps),
                runtime=_runtime_name(culprit),
            )
            for (kind, object_name), samples in self._counts.items()
            if samples and (culprit := self._shown.get(object_name, object_name))
        ]
        if dwarf_fails:
            flaws = [replace(f, hint=_BUILD_ANEW) if f.hint == TRY_DWARF else f for f in flaws]
        if lost:
            smaller = "" if call_graph.startswith("fp") else ", or --call-graph fp"
            remedy = f"try a lower --frequency{smaller}"
            flaws.append(
                StackIssue(StackIssueKind.LOST, "perf", lost, "perf's buffers ran over", remedy)
            )
        return tuple(sorted(flaws, key=lambda flaw: -flaw.samples))


def _explain(
    kind: StackIssueKind, culprit: str, call_graph: str, jit_dumps: bool
) -> tuple[str, str]:
    if culprit == _NO_STACK:
        if os.geteuid():
            return "perf gave no stack", permission_hint()
        return "perf gave no stack: the process was just starting or ending", _NO_REMEDY
    frame_pointers = call_graph.startswith("fp")
    if kind is StackIssueKind.MISSING_CALLER:
        return f"{culprit} keeps no frame pointers, which skip who calls it", TRY_DWARF
    if kind is StackIssueKind.TRUNCATED:
        return _explain_broken(culprit, frame_pointers, jit_dumps)
    if culprit.startswith("["):
        if culprit.startswith("[kernel"):
            return _explain_kernel()
        if culprit == UNKNOWN_SYMBOL:
            cause = "addresses outside of every mapped file"
            return cause, TRY_DWARF if frame_pointers else _NO_REMEDY
    if JIT_CODE.fullmatch(culprit):
        return _no_room_for_names() or _explain_nameless(culprit, jit_dumps)
    if culprit.endswith(_DELETED):
        return _explain_replaced(culprit)
    remedy = "do not strip it, or see kvtop doctor"
    if os.environ.get("DEBUGINFOD_URLS"):
        fetch = "the servers in DEBUGINFOD_URLS are asked for them; if they have none,"
        remedy = f"{fetch} build it without strip"
    return f"{culprit} has no symbols", remedy


def _explain_broken(culprit: str, frame_pointers: bool, jit_dumps: bool) -> tuple[str, str]:
    if culprit == _MAX_STACK:
        if frame_pointers:
            cause = f"the kernel cuts stacks at {max_stack_depth()} frames ({_MAX_STACK})"
            return cause, MORE_FRAMES
        return "the stack is deeper than perf copies", COPY_MORE
    if culprit.startswith("[kernel"):
        return "the stack was left between kernel and program", _NO_REMEDY
    if JIT_CODE.fullmatch(culprit):
        return _no_room_for_names() or _explain_compiled(culprit, frame_pointers, jit_dumps)
    if frame_pointers and (culprit == _PYTHON_CODE or _PYTHON.fullmatch(culprit)):
        # Under -X perf its functions have no unwind tables either.
        whose = "this Python" if culprit == _PYTHON_CODE else culprit
        cause = f"{whose} keeps no frame pointers"
        return cause, f"use python3.13 -X perf_jit, or {_DWARF_GRAPH} without -X perf"
    if frame_pointers:
        return f"{culprit} keeps no frame pointers", TRY_DWARF
    if culprit.endswith(_DELETED):
        return _explain_replaced(culprit)
    if jit_dumps:
        return _no_room_for_names() or _IN_BUFFER
    if culprit == _PYTHON_CODE:
        return "python -X perf makes no unwind tables", "use python3.13 -X perf_jit instead"
    if _PYTHON.fullmatch(culprit):
        return "the stack is deeper than perf copies", f"try {_DWARF_GRAPH},65528"
    cause = f"{culprit} has no unwind tables, or the stack is deeper than perf copies"
    return cause, COPY_MORE


def _explain_replaced(culprit: str) -> tuple[str, str]:
    """Only root can read a library that has no name any more (proc_pid_map_files(5))."""
    remedy = "restart the process"
    cause = f"{culprit.removesuffix(_DELETED).strip()} was replaced since the process started"
    return cause, f"{permission_hint()}, or {remedy}" if os.geteuid() else remedy


def _map_pid(culprit: str) -> int | None:
    match = re.fullmatch(r"perf-(\d+)\.map", culprit)
    return None if match is None else int(match[1])


def _runtime_name(culprit: str) -> str:
    pid = _map_pid(culprit)
    runtime = None if pid is None else runtime_of(pid)
    return "" if runtime is None else runtime.name


def _explain_nameless(culprit: str, jit_dumps: bool) -> tuple[str, str]:
    pid = _map_pid(culprit)
    runtime = None if pid is None else runtime_of(pid)
    if pid is not None and has_perf_map(pid):
        if runtime is not None and runtime.refresh_map_hint:
            cause = f"compiled by {runtime.name} since it wrote its map"
            return cause, runtime.refresh_map_hint.format(pid=pid)
        return f"compiled code that /tmp/{culprit} does not name", _NO_REMEDY
    if runtime is not None:
        cause = f"compiled by {runtime.name} without a map"
        return cause, runtime.enable_map_hint.format(pid=pid)
    if jit_dumps:
        return _IN_BUFFER
    return (
        "compiled by a JIT without a map",
        "try node --perf-basic-prof, python -X perf_jit, jcmd PID Compiler.perfmap for Java",
    )


def _explain_compiled(culprit: str, frame_pointers: bool, jit_dumps: bool) -> tuple[str, str]:
    pid = _map_pid(culprit)
    runtime = None if pid is None else runtime_of(pid)
    if runtime is None and jit_dumps:
        return _IN_BUFFER
    whose = runtime.name if runtime is not None else "code compiled by a JIT"
    keep = runtime.frame_pointer_hint if runtime is not None else ""
    if frame_pointers:
        return f"{whose} keeps no frame pointers", keep or _NO_REMEDY
    also = f" and {keep}" if keep else ""
    return f"{whose} has no unwind tables", f"{TRY_FP}{also}"


def _no_room_for_names() -> tuple[str, str] | None:
    try:
        free = shutil.disk_usage(_DIRECTORY_OF_JIT_NAMES).free
    except OSError:
        free = 0
    # CPython writes so much at once; with less room the names are lost, without a word.
    if free >= 64 << 10:
        return None
    cause = f"{_DIRECTORY_OF_JIT_NAMES} has no room for the names of compiled functions"
    return cause, "free some there, then restart the program"


def _explain_kernel() -> tuple[str, str]:
    """kptr_restrict 0 shows names to users who may profile the kernel, 1 only to root."""
    value = proc_text("sys/kernel/kptr_restrict").strip() or "?"
    root = os.geteuid() == 0
    if value == "0":
        return "kernel code without a name here", _NO_REMEDY if root else permission_hint(1)
    cause = f"kernel names are hidden (kernel.kptr_restrict is {value})"
    if value == "1" and not root:
        return cause, permission_hint()
    return cause, f"run sudo sysctl kernel.kptr_restrict={1 if root else 0}, {_AGAIN}"
