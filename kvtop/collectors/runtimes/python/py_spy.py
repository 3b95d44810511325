"""Runs py-spy for one recording of one Python program, and reads what it writes at its end."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import sys
import time
from collections import Counter
from collections.abc import Mapping
from functools import partial
from io import FileIO
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.perf.errors import ptrace_permission_hint
from kvtop.linux import gateway
from kvtop.linux.container_proc import show_threads_by_inner_id
from kvtop.linux.credentials import CAP_SYS_PTRACE
from kvtop.linux.permissions import read_permissions
from kvtop.linux.procfs import proc_link, read_stat, tids_by_namespace_tid
from kvtop.linux.subprocesses import Child, Confinement, big_pipe, read_to_end
from kvtop.profile.frames import Frame, FrameKind, managed_frame
from kvtop.util.sanitize import safe_text

LOOKS_A_SECOND = 100
MIN_LOOKS, _MAX_LOOKS = 5, 1500
SECONDS_OF_RECORDING = 2
MAX_PROCESSES = 8
SECONDS_UNTIL_RETRY = 5.0
# py-spy writes the operating system's thread id where it knows it, else Python's in hex.
_THREAD = re.compile(r"thread \((0x[0-9A-Fa-f]{1,16}|[0-9]{1,10})\)(?:: (.*))?", re.DOTALL)
_FRAME = re.compile(r"(.*?) \((.*?)(?::([0-9]{1,9}))?\)", re.DOTALL)
# Names may hold line breaks: a stack ends with its last frame's bracket and a number.
_COUNT = re.compile(r"(?<=\)) ([0-9]{1,9})(?:\n|\Z)")
_MESSAGE_OF_PY_SPY = re.compile(r"^py-spy> .*\n?", re.MULTILINE)
_FIRST_FUNCTIONS = frozenset(
    ("<module>", "_run_module_as_main", "Thread._bootstrap", "_bootstrap", "_run_code")
)
"""Where threads of Python begin; those that C code started begin anywhere."""
CUT_OFF = Frame("[callers not seen]", "py-spy", FrameKind.UNKNOWN)
"""Above a stack that changed while py-spy read it: the program is not stopped for that."""


class SpyError(Exception):
    """There is no recording: one sentence with the reason."""


class SpyMissingError(SpyError):
    """There is no py-spy to be run."""


class SpyRecording(NamedTuple):
    """What py-spy saw of a process. No sample has a time of its own: ``time`` is the middle."""

    time: float
    pid: int
    seconds: float
    stacks: list[SpiedStack]
    cpu: float = 0.0
    """Seconds that py-spy itself took."""


class Spies:
    """A collector's py-spys, and the CPU time that they take."""

    def __init__(self) -> None:
        self.pids: dict[int, int] = {}
        """PIDs of running py-spys by the PID of their target."""
        self.ended = 0.0
        """CPU seconds of the py-spys that have ended."""

    @property
    def child_pids(self) -> tuple[int, ...]:
        return tuple(self.pids.values())

    @property
    def cpu(self) -> float:
        return self.ended + sum(map(_cpu, self.pids.values()))


def _cpu(pid: int) -> float:
    stat = read_stat(pid)
    return 0.0 if stat is None else stat.cpu


def rate_for(threads: int) -> int:
    """Return how often a second to look at a program: each look at a thread costs the same."""
    return max(MIN_LOOKS, min(LOOKS_A_SECOND, _MAX_LOOKS // max(1, threads)))


def _outer_ids(pid: int) -> dict[int, int]:
    """Map thread ids inside of a container, which py-spy tells, to ours; empty without one."""
    if proc_link(f"{pid}/ns/pid") in ("", proc_link("self/ns/pid")):
        return {}
    return tids_by_namespace_tid(pid)


def _confinement(pid: int, executable: int, outer_ids: Mapping[int, int]) -> Confinement:
    """Run py-spy as the target's user, with the one extra right to read the target's memory.

    py-spy opens and parses the files that the target has mapped. It always stays outside of a
    container's namespaces, where the container's processes could take control of it.
    """
    credentials = gateway.context_of(pid).credentials
    credentials = credentials._replace(capabilities=credentials.capabilities | CAP_SYS_PTRACE)
    prepare = None
    if outer_ids and "SYS_ADMIN" in read_permissions().capabilities:
        prepare = partial(show_threads_by_inner_id, pid, outer_ids)
    return Confinement(
        credentials, (executable,), prepare, executable=f"/proc/self/fd/{executable}"
    )


async def record(
    pid: int, seconds: int, spies: Spies, rate: int = LOOKS_A_SECOND, idle: bool = False
) -> SpyRecording:
    """Record running threads, with ``idle`` also sleeping ones, for some seconds; SpyError."""
    outer_ids = _outer_ids(pid)
    args = ["py-spy", "record", "--pid", str(pid), "--nonblocking", "--threads"]
    args += ["--full-filenames", "--format", "raw", "--rate", str(rate)]
    args += ["--duration", str(seconds), "--output", "/dev/stdout"]
    args += ["--idle"] * idle
    began = time.monotonic()
    text, cpu = await _run(args, pid, spies, outer_ids)
    stacks = [stack._replace(tid=outer_ids.get(stack.tid, stack.tid)) for stack in parse_raw(text)]
    return SpyRecording((began + time.monotonic()) / 2, pid, float(seconds), stacks, cpu)


async def _run(
    args: list[str], pid: int, spies: Spies, outer_ids: Mapping[int, int]
) -> tuple[str, float]:
    """Return py-spy's output and the CPU seconds that it took. Raises SpyError."""
    source, sink = big_pipe()
    output, cpu = FileIO(source), 0.0
    try:
        # Started by descriptor, because the target's user may be unable to enter its directory.
        with FileIO(sink, "w"), FileIO(_find_py_spy() or "") as program:
            # py-spy reopens the pipe as /dev/stdout, which checks its mode.
            os.fchmod(sink, 0o622)
            confinement = _confinement(pid, program.fileno(), outer_ids)
            child = await Child.spawn(args, stdout=sink, confinement=confinement)
        async with child:
            spies.pids[pid] = child.pid

            async def measure() -> None:
                # When it has ended it is too late to ask.
                nonlocal cpu
                while True:
                    cpu = max(cpu, _cpu(child.pid))
                    await asyncio.sleep(0.1)

            measuring = asyncio.create_task(measure())
            try:
                text = (await read_to_end(source, 1 << 24)).decode(errors="replace")
            finally:
                measuring.cancel()
            # Where there is more than that, it must not wait for us to read it.
            output.close()
            if await child.wait():
                raise SpyError(explain(child.stderr))
    except FileNotFoundError:
        python = shlex.quote(sys.executable)
        text = f"py-spy is not installed: {python} -P -m pip install py-spy."
        raise SpyMissingError(text) from None
    except OSError as error:
        raise SpyError(f"py-spy cannot be started: {error.strerror}.") from None
    finally:
        output.close()
        spies.pids.pop(pid, None)
        spies.ended += cpu
    return text, cpu


def _find_py_spy() -> str | None:
    """Look beside this interpreter, where pip puts it, then in PATH."""
    pip_path = Path(sys.executable).parent / "py-spy"
    return str(pip_path) if pip_path.exists() else shutil.which("py-spy")


def is_installed() -> bool:
    return _find_py_spy() is not None


def explain(stderr: str) -> str:
    if re.search(r"Permission [Dd]enied|Operation not permitted|EPERM", stderr):
        return f"py-spy may not read the program's memory: {ptrace_permission_hint()}."
    if re.search(r"Failed to find python version|Unsupported (version|Python)", stderr):
        return "py-spy does not know this version of Python: update it with pip install -U py-spy."
    lines = [line for line in stderr.splitlines() if line.startswith("Error")]
    last = lines[0] if lines else stderr.strip().rpartition("\n")[2]
    return f"py-spy failed: {safe_text(last.removeprefix('Error: '), 120)}."


# Frames are functions, as everywhere; the lines they were in stand beside them.
class SpiedStack(NamedTuple):
    """How often py-spy saw a thread in a stack, root first. ``tid`` is 0 if it is not known.

    ``lines`` is the line that each frame was in, 0 if unknown.
    """

    tid: int
    thread: str
    frames: tuple[Frame, ...]
    samples: int
    lines: tuple[int, ...]

    @property
    def place(self) -> Place:
        return self.frames[-1], self.lines[-1]


Place = tuple[Frame, int]
"""The innermost function of a stack, and its line."""


def parse_raw(text: str) -> list[SpiedStack]:
    """Read lines such as ``thread (7): worker;run (/srv/app.py:20);hot (/srv/app.py:7) 15``."""
    parts = _COUNT.split(_MESSAGE_OF_PY_SPY.sub("", text))
    stacks = (_parse_stack(*part) for part in zip(parts[::2], map(int, parts[1::2]), strict=False))
    return [stack for stack in stacks if stack is not None]


def mark_torn(stacks: list[SpiedStack]) -> list[SpiedStack]:
    """Put ``CUT_OFF`` above stacks that lack the first functions of their thread."""
    whole = {stack.tid for stack in stacks if stack.frames[0].symbol in _FIRST_FUNCTIONS}
    return [
        stack
        if stack.tid not in whole or stack.frames[0].symbol in _FIRST_FUNCTIONS
        else stack._replace(frames=(CUT_OFF, *stack.frames), lines=(0, *stack.lines))
        for stack in stacks
    ]


def without_wakings(
    stacks: list[SpiedStack], looks: Mapping[Place, float], starved: float
) -> list[SpiedStack]:
    """Remove samples of threads that did not run but had just been woken.

    Such a thread seems to run in the call that it slept in, until it gets a CPU. If threads were at
    the line of a ``recv`` 1000 times, and seemed to run there 50 times, they had been woken.

    ``looks`` has how often threads were at each line, running or not. ``starved`` is the share of
    time (0..1) that the program was ready and had no CPU; it is subtracted from such lines.
    """
    ran = Counter[Place]()
    for stack in stacks:
        ran[stack.place] += stack.samples
    # Places where threads mostly sleep, and how often they were there.
    sleeps = {place: n for place in ran if (n := looks.get(place, 0)) > 2 * ran[place]}
    if not sleeps:
        return stacks
    seem_to_run = sum(ran[place] for place in sleeps)
    woken_share = min(0.1, seem_to_run / sum(sleeps.values()))
    kept_share = max(0.0, 1 - starved * ran.total() / seem_to_run)
    # Which part of the samples at each of these places is of threads that really ran.
    real_shares = {}
    for place, looks_at_place in sleeps.items():
        really_ran = max(0.0, ran[place] - woken_share * looks_at_place) / (1 - woken_share)
        real_shares[place] = kept_share * really_ran / ran[place]
    counts = [round(stack.samples * real_shares.get(stack.place, 1.0)) for stack in stacks]
    return [s._replace(samples=n) for s, n in zip(stacks, counts, strict=True) if n] or stacks


def _parse_stack(text: str, samples: int) -> SpiedStack | None:
    parts = text.lstrip("\n").split(";")
    tid, name = 0, ""
    if match := _THREAD.fullmatch(parts[0]):
        tid = 0 if match[1].startswith("0x") else int(match[1])
        name = match[2] or ""
        del parts[0]
        while parts and not _FRAME.fullmatch(parts[0]):
            # A thread's name may hold what stands between frames.
            name += f";{parts.pop(0)}"
    # So may a function's or a file's; each frame ends with its bracket.
    parts = re.split(r"(?<=\));", ";".join(parts))
    frames_and_lines = [_frame(part) for part in parts[:2000] if part]
    if not frames_and_lines or not samples:
        return None
    frames, lines = zip(*frames_and_lines, strict=True)
    return SpiedStack(tid, name, frames, samples, lines)


def _frame(part: str) -> tuple[Frame, int]:
    """Name a function as perf does with ``-X perf_jit``, so that both are one in a view."""
    match = _FRAME.fullmatch(part)
    name, file, line = match.groups() if match else (part, "", None)
    return managed_frame(name, file), int(line or 0)
