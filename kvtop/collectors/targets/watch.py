"""Keeps the list of attached processes up to date: removes those that ended, adds new children,
and others that match the user's selection (``--attach-name`` and its like).

perf follows children by itself, from their first instruction. Here they get a name and rows of
their own. Their counters are part of their parent's (perf stat inherits, too) while that one lives.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace

from kvtop.collectors.targets.attach import AttachError, comm_of, target_of
from kvtop.collectors.targets.rules import Selection, find
from kvtop.events import Emit, LogLine, Marker, MarkerKind, StackSample, Target, TargetsChanged
from kvtop.linux.procfs import all_pids, proc_text, process_exists, read_stat
from kvtop.util.async_tasks import poll_delay
from kvtop.util.sanitize import safe_text

_POLL_INTERVAL, _LATER_INTERVAL = 0.5, 1.0
_POLLS_PER_SEARCH = 4
MAX_LISTED = 256
"""Rows of processes that run at the same time; the samples of others still have their names."""


class TargetWatch:
    """Emits TargetsChanged, a marker and a line where a target ends, a line for a new one.

    ``attach_more`` is called with all PIDs where a process appeared that perf does not follow
    by itself.
    """

    name = "targets"

    def __init__(
        self,
        targets: Iterable[Target],
        selection: Selection,
        attach_more: Callable[[tuple[int, ...]], None],
    ) -> None:
        self._alive = {target.pid: target for target in targets}
        self._selection = selection
        self._attach_more = attach_more
        self._tree = _ProcessTree()
        self._not_followed = set(self._tree.children(self._alive, set()))
        """Descendants that were there before perf was: it does not follow them, nor theirs."""
        self._sampled: set[int] = set()
        self._last_pid = ""
        self._is_full = self._told_full = False

    def add_sampled(self, samples: Iterable[StackSample]) -> None:
        """Add the processes of perf's samples: one that is not known descends from a target."""
        self._sampled.update({sample.pid for sample in samples} - self._alive.keys())

    async def run(self, emit: Emit) -> None:
        polls, began = 0, time.monotonic()
        while self._alive:
            await asyncio.sleep(poll_delay(began, _POLL_INTERVAL, _LATER_INTERVAL))
            before = dict(self._alive)
            # This changes whenever a process or thread was created (proc_loadavg(5), last field).
            newest_pid = proc_text("loadavg").rpartition(" ")[2]
            if newest_pid != self._last_pid:
                self._add(self._tree.children(self._alive, self._not_followed))
            any_root = next((pid for pid, t in self._alive.items() if t.parent is None), None)
            self._add(dict.fromkeys(self._sampled, any_root))
            self._sampled.clear()
            polls += 1
            if polls % _POLLS_PER_SEARCH == 0:
                if self._selection.is_rule and newest_pid != self._last_pid:
                    self._search(emit)
                # Not at every poll: the next search must know of all that has started since.
                self._last_pid = newest_pid
            self._remove_ended()
            self._rename()
            if self._alive != before:
                self._report_changes(before, emit)

    def _add(self, parents: dict[int, int | None]) -> None:
        for pid, parent in parents.items():
            if pid in self._alive or len(self._alive) >= MAX_LISTED:
                self._is_full = self._is_full or pid not in self._alive
                continue
            try:
                target = target_of(pid)
            except AttachError:
                continue  # It has exited, or has become another user's.
            self._alive[pid] = replace(target, parent=parent)

    def _search(self, emit: Emit) -> None:
        try:
            selected = find(self._selection)
        except AttachError:
            return
        new = [pid for pid in selected.pids if pid not in self._alive]
        for pid in new:
            self._add({pid: None})
        if any(pid in self._alive for pid in new):
            text = f"{len(new)} more fit what was asked for: sampling starts anew with them"
            emit(LogLine(time.monotonic(), self.name, "info", text))
            self._attach_more(tuple(self._alive))

    def _remove_ended(self) -> None:
        for pid in [pid for pid in self._alive if not process_exists(pid)]:
            ended = self._alive.pop(pid)
            for child in [t for t in self._alive.values() if t.parent == pid]:
                # A parent that was itself counted with another passes its children on to that.
                self._alive[child.pid] = replace(child, parent=ended.parent)

    def _rename(self) -> None:
        """Children run another program than the one that forked them, often at once."""
        for pid, child in self._alive.items():
            if child.parent is None or child.label == f"{comm_of(pid)}({pid})":
                continue
            with suppress(AttachError):
                self._alive[pid] = replace(target_of(pid), parent=child.parent)

    def _report_changes(self, before: dict[int, Target], emit: Emit) -> None:
        now = time.monotonic()
        started = [t for pid, t in self._alive.items() if pid not in before]
        ended = [t for pid, t in before.items() if pid not in self._alive]
        for target in ended:
            if target.parent is None:
                emit(Marker(now, MarkerKind.EXIT, f"{target.label} exited", target.label))
                emit(LogLine(now, target.label, "warning", "the process has exited"))
        children = [t for t in ended if t.parent is not None]
        for targets, verb in ((started, "started"), (children, "ended")):
            if len(targets) > 3:
                emit(LogLine(now, self.name, "info", f"{len(targets)} processes {verb}"))
                continue
            for target in targets:
                command = safe_text(target.command, 100) if verb == "started" else ""
                emit(LogLine(now, target.label, "info", f"{verb} {command}".strip()))
        if self._is_full and not self._told_full:
            self._told_full = True
            text = f"more than {MAX_LISTED} processes: the others have samples, but no rows"
            emit(LogLine(now, self.name, "warning", text))
        emit(TargetsChanged(now, tuple(self._alive.values())))


class _ProcessTree:
    """Who was started by whom. Few processes are read twice: there may be thousands."""

    def __init__(self) -> None:
        self._parents: dict[int, int] = {}

    def children(self, known: Iterable[int], left_out: set[int]) -> dict[int, int | None]:
        """Map each new descendant of the ``known`` processes to that one of them.

        Processes in ``left_out`` and their descendants do not count. Those that have ended are
        removed from the set.
        """
        parents = self._parents
        running = set(all_pids())
        for pid in parents.keys() - running:
            del parents[pid]
        # A process whose parent has ended has another parent by now.
        orphans = {pid for pid, parent in parents.items() if parent not in parents}
        for pid in orphans | (running - parents.keys()):
            stat = read_stat(pid)
            if stat is not None:
                parents[pid] = stat.parent
        family = set(known)
        left_out &= parents.keys()
        ancestors: dict[int, int | None] = {}
        for pid in parents.keys() - family:
            ancestor = pid
            while ancestor not in family and ancestor not in left_out and ancestor in parents:
                ancestor = parents[ancestor]
            if ancestor in family:
                ancestors[pid] = ancestor
        return ancestors
