"""``--pick``: the screen on which processes are chosen before a session starts."""

from __future__ import annotations

import asyncio
import os
import platform
import time
from contextlib import suppress

import psutil
from textual import events, work
from textual.app import ComposeResult
from typing_extensions import override

from kvtop.app.base import BaseApp
from kvtop.collectors.targets.attach import AttachError, resolve
from kvtop.collectors.thread_names import safe_name
from kvtop.config.settings import Config
from kvtop.events import ListedProcess
from kvtop.linux.procfs import arguments, schedstat
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util import redact
from kvtop.util.formatting import as_sentence
from kvtop.widgets.key_bar import KeyBar, hint_of
from kvtop.widgets.keys import Key
from kvtop.widgets.process_picker import ProcessPicker, SearchLine
from kvtop.widgets.toolkit.pane import HasKeys


class PickerApp(HasKeys, BaseApp[tuple[int, ...]]):
    """Lets the user pick processes; returns their PIDs, or None."""

    CSS = "ProcessPicker { height: 1fr; }"
    ENABLE_COMMAND_PALETTE = False
    KEYS = (
        Key("enter", "choose", footer="profile"),
        Key("space", "mark", footer="select"),
        Key("less_than_sign greater_than_sign", "sort(-1) sort(1)", footer="sort", rank=1),
        Key("escape", "leave", footer="clear or quit"),
        Key("ctrl+c", "quit"),
    )

    def __init__(self, theme: str = "auto") -> None:
        super().__init__(theme)
        # Every table needs a run state. This one stays empty.
        info = RunInfo("", platform.node(), platform.release(), "", "off", 0.0, 0.0, False)
        self.picker = ProcessPicker(RunState(info, SampleRing(StackTable())))
        self._search = SearchLine()
        self._list = ProcessList()

    @override
    def compose(self) -> ComposeResult:
        yield self.picker
        yield self._search
        yield KeyBar([hint_of(key, self) for key in self.KEYS if key.footer])

    def on_mount(self) -> None:
        """Start reading the list of processes."""
        self.picker.focus()
        self._keep_reading()

    @work
    async def _keep_reading(self) -> None:
        # CPU use is the difference of two readings, so take the second one early.
        pause_seconds = 0.3
        while True:
            self.picker.set_processes(await asyncio.to_thread(self._list.read))
            await asyncio.sleep(pause_seconds)
            pause_seconds = 2.0

    def on_key(self, event: events.Key) -> None:
        """Add typed characters to the search."""
        text = self._search.text
        if event.key == "backspace":
            self._search_for(text[:-1])
        elif event.key in ("less_than_sign", "greater_than_sign"):
            return  # These keys choose the sort column.
        elif event.key == "slash" and not text:
            return  # "/" begins a search on other screens; here every letter does.
        elif event.character and event.character.isprintable() and event.key != "space":
            self._search_for(text + event.character)

    def _search_for(self, text: str) -> None:
        self._search.set_text(text)
        self.picker.set_search(text)

    def action_choose(self) -> None:
        """Exit with the selected PIDs, or say why they cannot be profiled."""
        if not (pids := self.picker.picked()):
            return
        try:
            resolve(pids)
        except AttachError as error:
            self.notify(as_sentence(str(error)), severity="warning", markup=False)
            return
        self.exit(pids)

    def action_leave(self) -> None:
        """Clear the search, or exit without a selection if it is empty."""
        if self._search.text:
            self._search_for("")
        else:
            self.exit(None)

    def action_mark(self) -> None:
        """Select or deselect the process under the cursor."""
        self.picker.action_mark()

    def action_sort(self, step: int) -> None:
        """Sort by the next or the previous column."""
        self.picker.action_sort_by(step)


async def pick(app: PickerApp, config: Config) -> tuple[int, ...]:
    """Run the picker and return the selected PIDs, or () if the user cancelled."""
    no_color = os.environ.get("NO_COLOR")
    try:
        return await app.run_async(mouse=not config.no_mouse) or ()
    finally:
        if no_color is not None:
            # Textual removed it, but the next screen needs it as well.
            os.environ["NO_COLOR"] = no_color


class ProcessList:
    """Lists processes with their CPU usage since the last `read`, or since they started."""

    def __init__(self) -> None:
        self._before: dict[tuple[int, float], tuple[float, float]] = {}
        """PID and start time -> seconds on a CPU and seconds in the run queue."""
        self._read_at = 0.0

    def read(self) -> list[ListedProcess]:
        """Read all processes but kvtop and the kernel's threads."""
        now, own_pid = time.time(), psutil.Process().pid
        totals: dict[tuple[int, float], tuple[float, float]] = {}
        processes = []
        for process in psutil.process_iter():
            with suppress(psutil.Error), process.oneshot():
                command = arguments(process.pid)
                if process.pid == own_pid or not command or process.status() == "zombie":
                    continue
                times, started_at = process.cpu_times(), process.create_time()
                key = process.pid, started_at
                used = times.user + times.system
                run_queue = sum(times.queued_ns for times in schedstat(process.pid).values()) / 1e9
                totals[key] = used, run_queue
                used_before, run_queue_before = self._before.get(key, (0.0, 0.0))
                seconds = max(0.1, now - (self._read_at if key in self._before else started_at))
                processes.append(
                    ListedProcess(
                        process.pid,
                        process.username(),
                        cpu_percent=100 * max(0.0, used - used_before) / seconds,
                        run_queue_percent=100 * max(0.0, run_queue - run_queue_before) / seconds,
                        rss=process.memory_info().rss,
                        name=safe_name(process.name()),
                        command=redact.command_line(command),
                    )
                )
        self._before, self._read_at = totals, now
        return processes
