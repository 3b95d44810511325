"""Keeps hold of all descendants of a command, including the daemons that detach themselves.

    kvtop ── keeper ── reaper ──┬─ command ── its children
                                └─ a daemon whose parent has exited

The reaper is a child subreaper (prctl(2)), so it adopts the command's orphans. That keeps them in
one tree, and their resource usage in one total. As a subreaper, the command itself would get
unexpected children, and kvtop could not tell the orphans from its own helpers.

The keeper is a subreaper too. It kills the tree if kvtop or the reaper dies, and the reaper kills
the tree if the keeper dies. So the tree does not survive a SIGKILL of any one of the three.

A command's launcher imports this module under ``python -I -S``, so it must stay quick to import.
"""

from __future__ import annotations

import os
import resource
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import NamedTuple

from kvtop.linux import stat_file
from kvtop.linux.procfs import descendants, proc_bytes, process_exists
from kvtop.util.process import adopt_orphans, die_with_parent

STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT
_RELEASE = signal.SIGUSR1
"""The signal with which kvtop tells the keeper to exit, and to leave the descendants running."""
_GRACE_SECONDS = 3.0
"""How long processes have to exit after SIGTERM, and again after SIGKILL."""
_POLL_SECONDS = 0.02
_PEEK = os.WEXITED | os.WNOHANG | os.WNOWAIT
"""The options of waitid(2) that look for an exited child, without blocking or reaping."""
_MAX_MESSAGE_BYTES = 4096
_CANNOT_FORK = b"cannot fork"
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


class Usage(NamedTuple):
    """The resources that some processes have used up to a moment. See getrusage(2)."""

    clock: float
    """The monotonic time of that moment."""
    user_seconds: float = 0.0
    system_seconds: float = 0.0
    max_rss_kib: float = 0.0
    """The peak RSS. The kernel keeps it across fork and exec, so it starts at the launcher's."""
    minor_faults: float = 0.0
    major_faults: float = 0.0
    context_switches: float = 0.0
    blocks_read: float = 0.0
    blocks_written: float = 0.0

    @classmethod
    def read(cls, who: int = resource.RUSAGE_SELF) -> Usage:
        """Return the usage of this process, or that of its reaped children."""
        used = resource.getrusage(who)
        faults, switches = (used.ru_minflt, used.ru_majflt), used.ru_nvcsw + used.ru_nivcsw
        return cls(time.monotonic(), *used[:3], *faults, switches, used.ru_inblock, used.ru_oublock)

    def encode(self) -> bytes:
        """Return the usage as a message for `decode`."""
        return " ".join(map(str, self)).encode()

    @classmethod
    def decode(cls, message: bytes) -> Usage:
        """Return the usage that `encode` has written."""
        return cls(*map(float, message.split()))

    def events_since(self, start: Usage) -> dict[str, float]:
        """Return the counts since ``start``, by perf's name for each event. Clocks are in ms."""
        used = Usage(*(max(0.0, now - before) for now, before in zip(self, start, strict=True)))
        return {
            "task-clock": 1000 * (used.user_seconds + used.system_seconds),
            "cpu-clock": 1000 * (used.user_seconds + used.system_seconds),
            "context-switches": used.context_switches,
            "page-faults": used.minor_faults + used.major_faults,
            "minor-faults": used.minor_faults,
            "major-faults": used.major_faults,
        }


class Ending(NamedTuple):
    """How a command has ended."""

    wait_status: int
    usage: Usage
    """What the command and all its descendants had used when it exited."""
    has_survivors: bool = False
    """Whether descendants were still running. ``usage`` lacks their context switches."""
    may_miss_children: bool = False
    """Whether ``usage`` may lack whole processes, because their parent has ignored SIGCHLD."""

    @property
    def is_interrupted(self) -> bool:
        """Whether the command was told to stop, as by Ctrl-C, so that its daemons must stop too."""
        return -os.waitstatus_to_exitcode(self.wait_status) in STOP_SIGNALS

    def is_lower_bound(self, event: str) -> bool:
        """Return whether a count of `Usage.events_since` may be too low."""
        return self.may_miss_children or (self.has_survivors and event == "context-switches")


class Reaper:
    """kvtop's end of a child process that has called `fork_from_reaper`."""

    def __init__(self, keeper_pid: int, reports: int) -> None:
        """Take the read end of the reaper's pipe, and wait until the command's process exists.

        Raises ChildProcessError if the reaper has failed, or BlockingIOError if it cannot fork.
        """
        self.keeper_pid = keeper_pid
        """The child process, which the caller must wait for after `release`."""
        self.reports = reports
        """A descriptor that is readable once `wait` would not block."""
        if not (message := os.read(reports, len(_pid_message(0, 0)))):
            raise ChildProcessError(0, "its process was killed before it began")
        if message == _CANNOT_FORK:
            raise BlockingIOError
        self.pid, self.command_pid = map(int, message.split())

    def wait(self) -> Ending:
        """Block until the command has exited. Call this only once."""
        numbers, _, usage = os.read(self.reports, _MAX_MESSAGE_BYTES).partition(b";")
        if not usage:  # The reaper or the keeper was killed, and the command with it.
            return Ending(signal.SIGKILL, Usage(time.monotonic()), may_miss_children=True)
        status, has_survivors, may_miss_children = map(int, numbers.split())
        return Ending(status, Usage.decode(usage), bool(has_survivors), bool(may_miss_children))

    def send(self, number: int) -> bool:
        """Signal the command and all its descendants, and return whether any was still running."""
        return _signal_descendants(self.keeper_pid, number, spared_pid=self.pid)

    def terminate(self) -> Iterator[float]:
        """End the command and all its descendants: with SIGTERM, and if necessary with SIGKILL.

        Nothing signals the end of a descendant, so this polls. It yields the seconds that the
        caller must wait before each further step.
        """
        self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)  # A stopped process would not act on SIGTERM.
        for number in 0, signal.SIGKILL:
            deadline = time.monotonic() + _GRACE_SECONDS
            while self.send(number) and time.monotonic() < deadline:
                yield _POLL_SECONDS

    def release(self) -> None:
        """End the keeper, the reaper and the command, but let the command's descendants go on."""
        os.kill(self.keeper_pid, _RELEASE)
        os.kill(self.keeper_pid, signal.SIGCONT)


def fork_from_reaper(kvtop_pid: int, reports: int) -> None:
    """Turn this process into a keeper, and return in a grandchild that is to execute the command.

    ``reports`` is the write end of the pipe for `Reaper`.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        keeper_pid = _fork_below(lambda child: _keep(kvtop_pid, child, reports))
        reaper_pid = _fork_below(lambda child: _reap(kvtop_pid, keeper_pid, child, reports))
    except BlockingIOError:
        os.write(reports, _CANNOT_FORK)
        os._exit(1)
    os.close(reports)
    die_with_parent(reaper_pid)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _fork_below(supervise: Callable[[int], None]) -> int:
    """Fork, and return the parent's PID in the child.

    The parent becomes a subreaper, calls ``supervise`` with the child's PID, and exits.
    """
    adopt_orphans()
    parent_pid = os.getpid()
    if child_pid := os.fork():
        try:
            supervise(child_pid)
        finally:
            os._exit(0)
    return parent_pid


def _pid_message(reaper_pid: int, command_pid: int) -> bytes:
    return b"%10d %10d" % (reaper_pid, command_pid)


def _detach(name: bytes, parent_pid: int, reports: int) -> None:
    """Leave kvtop's session and descriptors, and ask for SIGCHLD at the parent's death.

    ``name`` must not mention kvtop or the command, so that the process outlives
    ``pkill -9 -f kvtop``.
    """
    os.setsid()  # Signals for the terminal's job or for kvtop's process group must not end it.
    os.closerange(0, reports)  # Whoever reads the command's output waits for all its writers.
    os.closerange(reports + 1, os.sysconf("SC_OPEN_MAX"))
    with suppress(OSError):
        _rename(name)
    die_with_parent(parent_pid, signal.SIGCHLD)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD])


def _keep(kvtop_pid: int, reaper_pid: int, reports: int) -> None:
    _detach(b"keeper", kvtop_pid, reports)
    has_killed = False
    while os.getppid() == kvtop_pid:
        # The reaper stays a zombie until the release, because kvtop still uses its PID.
        if not has_killed and os.waitid(os.P_PID, reaper_pid, _PEEK):
            _kill_tree(kvtop_pid, reports)
            has_killed = True
        received = signal.sigwaitinfo([signal.SIGCHLD, _RELEASE])
        if (received.si_signo, received.si_pid) == (_RELEASE, kvtop_pid):
            os.kill(reaper_pid, signal.SIGKILL)
            os.waitpid(reaper_pid, 0)
            return
    _kill_tree(kvtop_pid, reports)


def _kill_tree(kvtop_pid: int, reports: int) -> None:
    """Kill all descendants of this process, and then tell kvtop that the command has ended."""
    # A process that forks before it is killed leaves an orphan for the next round.
    while _signal_descendants(os.getpid(), signal.SIGKILL):
        time.sleep(_POLL_SECONDS)
    with suppress(OSError):  # kvtop has died.
        os.close(reports)
        os.kill(kvtop_pid, signal.SIGCHLD)


def _reap(kvtop_pid: int, keeper_pid: int, command_pid: int, reports: int) -> None:
    _detach(b"reaper", keeper_pid, reports)
    with suppress(OSError):  # kvtop has just died.
        os.write(reports, _pid_message(os.getpid(), command_pid))
    may_miss_children = False
    while os.getppid() == keeper_pid:
        if (pid := _exited_child()) is None:
            signal.sigwait([signal.SIGCHLD])
            continue
        exited_at = time.monotonic()
        may_miss_children |= stat_file.discards_children(
            stat_file.fields(proc_bytes(f"{pid}/stat"))
        )
        _, status = os.waitpid(pid, 0)
        if pid == command_pid:
            with suppress(OSError):  # kvtop has just died.
                os.write(reports, _ending_message(status, exited_at, may_miss_children))
                os.kill(kvtop_pid, signal.SIGCHLD)
    _kill_tree(kvtop_pid, reports)


def _rename(name: bytes) -> None:
    start, end = map(int, stat_file.fields(proc_bytes("self/stat"))[stat_file.ARGUMENT_AREA])
    command_line = name.ljust(end - start, b"\0")[: end - start]
    for file, position, text in ("comm", 0, name), ("mem", start, command_line):
        with open(f"/proc/self/{file}", "wb", buffering=0) as target:  # noqa: PTH123
            target.seek(position)
            target.write(text)


def _exited_child() -> int | None:
    with suppress(ChildProcessError):
        if exited := os.waitid(os.P_ALL, 0, _PEEK):
            return exited.si_pid
    return None


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, _PEEK)
    except ChildProcessError:
        return False
    return True


def _ending_message(status: int, exited_at: float, may_miss_children: bool) -> bytes:
    usage = Usage.read(resource.RUSAGE_CHILDREN)._replace(clock=exited_at)
    pids = descendants(os.getpid()) if _has_children() else []
    survivors = list(filter(None, (stat_file.fields(proc_bytes(f"{pid}/stat")) for pid in pids)))

    def total(own: int, of_children: int) -> int:
        return sum(int(fields[own]) + int(fields[of_children]) for fields in survivors)

    user_ticks = total(stat_file.USER_TICKS, stat_file.CHILDREN_USER_TICKS)
    system_ticks = total(stat_file.SYSTEM_TICKS, stat_file.CHILDREN_SYSTEM_TICKS)
    minor_faults = total(stat_file.MINOR_FAULTS, stat_file.CHILDREN_MINOR_FAULTS)
    major_faults = total(stat_file.MAJOR_FAULTS, stat_file.CHILDREN_MAJOR_FAULTS)
    usage = usage._replace(
        user_seconds=usage.user_seconds + user_ticks / _TICKS_PER_SECOND,
        system_seconds=usage.system_seconds + system_ticks / _TICKS_PER_SECOND,
        minor_faults=usage.minor_faults + minor_faults,
        major_faults=usage.major_faults + major_faults,
    )
    may_miss_children |= any(map(stat_file.discards_children, survivors))
    return b"%d %d %d;%b" % (status, bool(survivors), may_miss_children, usage.encode())


def _signal_descendants(ancestor_pid: int, number: int, spared_pid: int = 0) -> bool:
    has_signaled = False
    pids = (pid for pid in descendants(ancestor_pid) if pid != spared_pid)
    for pid in filter(process_exists, pids):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)
            has_signaled = True
    return has_signaled
