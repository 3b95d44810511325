"""The application that shows a live run: global keys, the refresh timer and the screens."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypeVar, cast

from textual.await_complete import AwaitComplete
from textual.screen import Screen
from typing_extensions import override

from kvtop.app import faults
from kvtop.app.screens.base import SCREENS, ProfileScreen
from kvtop.app.screens.dashboard import DashboardScreen
from kvtop.app.session_app import SessionApp
from kvtop.config.crash_log import report_crash
from kvtop.config.settings import UsageError
from kvtop.events import Health, Service
from kvtop.events.trace import TraceView
from kvtop.profile.frames import Frame
from kvtop.profile.scope import Scope, TimeRange, shown_event
from kvtop.session.base import Session
from kvtop.session.errors import StartError
from kvtop.util.async_tasks import first_completed
from kvtop.util.sanitize import safe_text
from kvtop.widgets.dialogs import YES_OR_NO, AskScreen, TextScreen
from kvtop.widgets.keys import KEYS, SECONDARY_KEYS, Key
from kvtop.widgets.toolkit.line import shorten
from kvtop.widgets.toolkit.pane import LineWidget
from kvtop.widgets.viewer import RunViewer
from kvtop.workload.supervisor.protocol import Fault, PlantHotspot

if TYPE_CHECKING:
    # Loaded at run time only when needed, because they take long to load.
    from kvtop.diagnosis.model import Finding
    from kvtop.widgets.flamegraph.baseline import Baseline

_FIRST_DATA_INTERVAL, _FIRST_DATA_TIMEOUT = 0.02, 10.0  # seconds
_PAUSE_PER_EARLY_REFRESH = 2.0
"""In multiples of its duration. On a busy machine, the collectors need that time to start."""
_CLUSTER_CHECK_INTERVAL = 0.25
"""Seconds. A lost quorum must not wait for the next refresh, which may be ten seconds away."""
_MAX_THREAD_NAME_WIDTH = 20
_NOTICE_SECONDS = 30.0
_NOT_FOR_MACHINE = "open('requests')", "open('threads')", "open('waits')", "show_tasks"
"""These need all threads of a service, which only attaching to it provides."""
_SCREEN_BY_VIEW = {
    "wall_clock": "all_time",
    "off_cpu": "waits",
    "slow_requests": "requests",
    "time_map": "time",
}
Opened = TypeVar("Opened", bound=Screen[None])


class _ShownRun(NamedTuple):
    """A session, and what the user has selected in it."""

    session: Session
    dashboard: DashboardScreen
    scope: Scope
    label: str | None = None
    thread_name: str = ""
    paused: bool = False
    baseline: Baseline | None = None


async def _until(event: asyncio.Event) -> None:
    await event.wait()


class KvtopApp(SessionApp):
    """Shows a session. Screens reach it through the `RunViewer` protocol."""

    KEYS: ClassVar[tuple[Key, ...]] = (*KEYS, *SECONDARY_KEYS)

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        session.on_location_resolved = self._on_location_resolved
        self.baseline: Baseline | None = None
        self._first_session = session
        self._covered: list[_ShownRun] = []
        """The runs from which the shown one was opened, the first one first. They go on."""
        self._visits: dict[asyncio.Task[None], asyncio.Event] = {}
        """The tasks that run the later sessions, each with the event that ends it."""
        self._opening: asyncio.Event | None = None
        """The event that ends the session which is starting, if one is."""
        self.first = self.dashboard = self._new_dashboard()
        self._cluster_state: object = None
        self._kept: dict[object, ProfileScreen] = {}
        """The screens that are reused, by class. Their panes belong to the shown run."""
        self._waits_followed = self._has_new_locations = False

    def on_mount(self) -> None:
        """Start the refresh timers."""
        self.set_interval(self.session.config.refresh, self._refresh_due)
        self._cluster_timer = self.set_interval(
            _CLUSTER_CHECK_INTERVAL,
            self._show_cluster_changes,
            pause=not self.state.info.has_cluster,
        )
        self._await_data(time.monotonic() + _FIRST_DATA_TIMEOUT)
        if self.session.config.duration is not None:
            self._exit_after(self.session.config.duration)

    async def on_unmount(self) -> None:
        """Stop the sessions that were opened from the first one."""
        for is_over in self._visits.values():
            is_over.set()
        await asyncio.gather(*self._visits)

    def _await_data(self, until: float) -> None:
        """Do not wait for the next refresh to show the first samples."""
        began_at = time.monotonic()
        self.tick()
        pause = _PAUSE_PER_EARLY_REFRESH * (time.monotonic() - began_at)
        state = self.state
        has_data = state.perf.last_time is not None
        if state.info.is_machine:
            has_data = bool(state.activity.machine)
        if not has_data and time.monotonic() < until:
            self.set_timer(max(_FIRST_DATA_INTERVAL, pause), partial(self._await_data, until))

    def _show_cluster_changes(self) -> None:
        """Refresh the cluster's panes at once if a node has changed its role or state."""
        state = [
            (node.state, node.role, node.partitioned, node.disk_delay, node.hotspot)
            for node in self.state.cluster.nodes.values()
        ]
        if state != self._cluster_state and not self.paused:
            self._cluster_state = state
            if self.top is self.dashboard:
                self.dashboard.refresh_cluster_state()

    def _exit_after(self, seconds: float) -> None:
        """Exit ``seconds`` after perf has started sampling."""
        if self._first_session.state.is_perf_starting:
            self.set_timer(self.session.config.refresh, partial(self._exit_after, seconds))
        else:
            self.set_timer(seconds, partial(self.exit, 0))

    def _refresh_due(self) -> None:
        self.tick(only_due=self.session.is_live)

    @override
    def offers(self, action: str) -> bool:
        if action.startswith("change_load"):
            return self.session.load is not None
        if action == "open_machine":
            return not self.state.info.is_machine and not self._has_covered_machine
        if action in _NOT_FOR_MACHINE and self.state.info.is_machine:
            return False
        if action == "open('requests')":
            has_requests = bool(self.state.requests.items) or self.state.serves_requests
            latest = (each[-1] for each in self.state.activity.processes.values() if each)
            listens = any(interval.inbound.ports for interval in latest)
            return has_requests or listens or self.session.load is not None
        if action == "toggle_hotspot":
            return PlantHotspot in self.session.supported_faults
        if action == "toggle_processes":
            return self.state.serves_requests
        if action == "next_event":
            return len(self.state.perf.events) > 1
        return True

    # The `RunViewer` protocol

    def inject(self, fault: Fault) -> None:
        """Inject a fault into the cluster, after a confirmation if its data is the user's."""
        faults.inject(self, fault)

    def _return_to(self, kind: object) -> Screen[None] | None:
        """Return to the open screen of a class, or return None if there is none."""
        screens = [screen for screen in self.screen_stack if type(screen) is kind]
        while screens and self.screen_stack[-1] is not screens[-1]:
            self.pop_screen()
        return screens[-1] if screens else None

    def open_screen(self, screen: Screen[None]) -> None:
        """Open a screen, or return to the one of its class that is already open."""
        assert isinstance(screen, ProfileScreen)
        if self._return_to(type(screen)) is None:
            self.push_screen(screen, self._refresh_after_repaint)
            screen.set_banner(self.banner)

    def open_kept(self, kind: Callable[[RunViewer], Opened]) -> Opened:
        """Like `open_screen`, but build the screen only once: that takes longer than filling it."""
        if (screen := self._return_to(kind)) is not None:
            return cast(Opened, screen)
        if kind not in self._kept:
            self._kept[kind] = cast(ProfileScreen, kind(self))
            self.install_screen(self._kept[kind], type(self._kept[kind]).__name__)
        screen = self._kept[kind]
        self.open_screen(screen)
        if screen.is_mounted:
            screen.reopen()
            screen.show_hints()
        return cast(Opened, screen)

    def _discard_kept_screens(self) -> None:
        for screen in self._kept.values():
            self.uninstall_screen(screen)
            screen.remove()
        self._kept.clear()

    @override
    def pop_screen(self) -> AwaitComplete:
        closed, popped = self.screen, super().pop_screen()
        if isinstance(closed, ProfileScreen) and closed in self._kept.values():
            closed.forget()
        return popped

    def _refresh_after_repaint(self, _result: None) -> None:
        """Show the uncovered screen as it was, and only then spend time on its new data."""
        self.call_later(lambda: self.top.call_after_refresh(self.top.refresh_data))

    def show_function(self, frame: Frame) -> None:
        """Open the source and the callers of a function."""
        from kvtop.app.screens.function import FunctionScreen

        self.push_screen(FunctionScreen(self, frame), self._refresh_after_repaint)

    def show_route(self, name: str) -> None:
        """Open the table of where a route's time goes."""
        from kvtop.app.screens.route import RouteScreen

        self.open_screen(RouteScreen(self, name))

    def source_of(self, frame: Frame) -> str:
        """Return ``file:line`` of a compiled function, or '' if it is not resolved yet."""
        return self.state.source_of(frame) or self.session.native_lines.source_of(frame)

    def show_evidence(self, finding: Finding) -> None:
        """Open the view on which a finding is based."""
        view = self.session.available_view(finding.view)
        if finding.function is not None:
            self.show_function(finding.function.frame)
        elif view in tuple(TraceView):
            self.action_trace(view)
        else:
            self.action_open(_SCREEN_BY_VIEW.get(view, view))

    def set_scope(self, scope: Scope) -> None:
        """Show another time window on every screen."""
        self.scope = scope
        self.top.on_scope_changed()

    def select_threads(self, tids: frozenset[int] | None, name: str = "") -> None:
        """Show the stacks of only some threads, or of all for None."""
        self.thread_name = shorten(safe_text(name), _MAX_THREAD_NAME_WIDTH)
        self.set_scope(self.scope.of_threads(tids))

    def set_label(self, label: str | None) -> None:
        """Limit all views to one process, or show all processes if ``label`` is None."""
        self.label = label
        self.scope = self.scope.of_threads(None)
        self.top.on_scope_changed()

    # Runs that are opened from another

    @property
    def way_back(self) -> str:
        """What escape on the dashboard returns to, if it was opened from another run; or ""."""
        if self._opening is not None:
            return "cancel"
        if not self._covered:
            return ""
        return "machine" if self._covered[-1].session.state.info.is_machine else "back"

    @property
    def _has_covered_machine(self) -> bool:
        return any(run.session.state.info.is_machine for run in self._covered)

    def action_open_machine(self) -> None:
        """Show the whole machine, or return to it."""
        from kvtop.app.visits import machine_session

        if self._has_covered_machine:
            self.go_back()
        elif self.offers("open_machine"):
            self._open(partial(machine_session, self.session), "Measuring the machine …")

    def attach(self, service: Service, host: str) -> None:
        """Open the dashboard of one of the machine's services, until the user goes back."""
        from kvtop.app.visits import service_session

        if self.offers("attach"):
            notice = f"Attaching to {safe_text(service.name)} …"
            self._open(partial(service_session, self.session, service, host), notice)

    @override
    async def action_back(self) -> None:
        if self._opening is None:
            await super().action_back()
        else:
            self._opening.set()
            self.clear_notifications()

    def go_back(self) -> None:
        """End the shown run, and return to the one from which it was opened."""
        left = self._uncovered_dashboard()
        next(is_over for is_over in reversed(self._visits.values()) if not is_over.is_set()).set()
        self._show(self._covered.pop())
        left.dismiss()

    def _open(self, make_session: Callable[[], Session], notice: str) -> None:
        if self._opening is not None:
            return
        self.notify(notice, timeout=_NOTICE_SECONDS, markup=False)
        is_over = self._opening = asyncio.Event()
        task = asyncio.create_task(self._visit(make_session, is_over))
        self._visits[task] = is_over
        task.add_done_callback(self._visits.pop)

    async def _visit(self, make_session: Callable[[], Session], is_over: asyncio.Event) -> None:
        """Start a session, show it until ``is_over`` is set, and then stop it."""
        async with AsyncExitStack() as cleanup:
            try:
                session = await asyncio.to_thread(make_session)  # It imports, and reads /proc.
                if is_over.is_set():
                    return
                cleanup.push_async_callback(session.stop)
                await first_completed(session.start(), _until(is_over))
                if not is_over.is_set():
                    self._cover_with(session)
            except Exception as error:
                is_over.set()
                is_expected = isinstance(error, UsageError | StartError)
                message = str(error) if is_expected else report_crash(error)
                self.clear_notifications()
                self.notify(message, title="Not attached", severity="warning", markup=False)
            finally:
                self._opening = None
            await is_over.wait()

    def _cover_with(self, session: Session) -> None:
        self._uncovered_dashboard()
        self.clear_notifications()
        self._covered.append(
            _ShownRun(
                *(self.session, self.dashboard, self.scope, self.label),
                *(self.thread_name, self.paused, self.baseline),
            )
        )
        session.on_location_resolved = self._on_location_resolved
        self._show(_ShownRun(session, self.dashboard, Scope(self.scope.window)))
        self.dashboard = self._new_dashboard()
        self.push_screen(self.dashboard, self._refresh_after_repaint)
        self.call_after_refresh(self._await_data, time.monotonic() + _FIRST_DATA_TIMEOUT)

    def _uncovered_dashboard(self) -> DashboardScreen:
        """Close the screens above the dashboard: they would go on reading the next run."""
        while self.screen is not self.dashboard:
            self.pop_screen()
        return self.dashboard

    def _show(self, run: _ShownRun) -> None:
        self._discard_kept_screens()
        self.follow_waits(False)
        self.session, self.dashboard, self.scope, self.label = run[:4]
        self.thread_name, self.paused, self.baseline = run[4:]
        if self.state.info.has_cluster:
            self._cluster_timer.resume()
        else:
            self._cluster_timer.pause()

    def _new_dashboard(self) -> DashboardScreen:
        if not self.state.info.is_machine:
            return DashboardScreen(self)
        from kvtop.app.screens.machine import MachineScreen

        return MachineScreen(self)

    # Global keys

    def action_open(self, name: str) -> None:
        """Open one of the `SCREENS`. Its module is imported now, to keep start-up fast."""
        if (screen := self.top.narrowed(name)) is not None:
            self.open_screen(screen)
        else:
            import_module(f"kvtop.app.screens.{SCREENS[name]}").show(self, name)

    def action_pause(self) -> None:
        """Freeze the time window and stop redrawing, or resume. Collection continues."""
        self.paused = not self.paused
        start, end = self.scope.bounds(self.state.newest)
        chosen = None
        if self.paused and start is not None and end is not None:
            chosen = self.scope.range or TimeRange(start, end + 1e-6)
        self.scope = self.scope.limited_to(chosen)
        self.top.set_banner(self.banner)
        self.top.call_after_refresh(self.top.on_scope_changed)

    def action_change_load(self, faster: bool) -> None:
        """Raise or lower the rate of the stress clients by one step."""
        self.session.change_load(faster)
        self.dashboard.throughput.redraw()

    def action_quit_at_once(self) -> None:
        """Quit without asking."""
        self.exit(0)

    @override
    async def action_quit(self) -> None:
        """Quit; ask first if that ends a program that kvtop started."""
        command = self._first_session.config.command
        if not command or self._first_session.ended:
            self.exit(0)
            return

        def exit_if_confirmed(answer: str | None) -> None:
            if answer == "y":
                self.exit(0)

        question = f"Quit and terminate {command[0]}, which kvtop started?"
        self.push_screen(AskScreen(question, "Quit", YES_OR_NO), exit_if_confirmed)

    # Saving files. `save` is imported on first use, to keep start-up fast.

    def action_save(self) -> None:
        """Save the flamegraph as SVG."""
        from kvtop.app import save

        save.save_flamegraph(self)

    def action_save_all(self) -> None:
        """Save perf.data, perf.unfold, perf.folded and perf.svg."""
        from kvtop.app import save

        save.save_all(self)

    def action_save_screenshot(self) -> None:
        """Save the terminal's contents as SVG."""
        from kvtop.app import save

        save.save_screenshot(self)

    def action_toggle_recording(self) -> None:
        """Start or stop a recording."""
        from kvtop.app import save

        save.toggle_recording(self)

    # Secondary commands

    def action_show_tasks(self) -> None:
        """List the target's asyncio tasks or goroutines."""
        from kvtop.app import task_list

        task_list.show_tasks(self)

    def action_window(self, step: int) -> None:
        """Lengthen the time window if ``step`` is positive, and shorten it otherwise."""
        self.set_scope(self.scope.longer() if step > 0 else self.scope.shorter())

    def action_trace(self, name: str) -> None:
        """Open the `TraceView` with this name."""
        from kvtop.app.screens.trace import TraceScreen

        self.open_screen(TraceScreen(self, TraceView(name)))

    def action_show_quality(self) -> None:
        """Show which symbols and stacks are missing, and how to get them."""
        quality = self.dashboard.diagnosis.quality
        quality.update()
        self.push_screen(TextScreen(quality.text(), "Profile quality"))

    def action_next_event(self) -> None:
        """Switch to the samples of the next event, if several are sampled."""
        sampled = self.state.perf
        events = sampled.events
        if len(events) < 2:
            self.notify("Only one event was sampled: start kvtop with --event a,b.", markup=False)
            return
        shown = shown_event(sampled)
        index = events.index(shown) if shown in events else -1
        sampled.show_event(events[(index + 1) % len(events)])
        self.notify(f"Samples of {shown_event(sampled)}", timeout=3, markup=False)
        self.top.on_scope_changed()

    def follow_waits(self, on: bool) -> None:
        """Have waits sampled faster for as long as any screen shows them."""
        from kvtop.app.screens.flamegraph import FlamegraphScreen

        graphs = [graph for graph in self.screen_stack if isinstance(graph, FlamegraphScreen)]
        on = on or any(graph.clock != "CPU" for graph in graphs)
        stopped = self.state.health("off_cpu").health is Health.UNAVAILABLE
        if on != self._waits_followed or (on and stopped):
            self._waits_followed = on
            self.session.collectors.follow_waits(on)

    def _on_location_resolved(self) -> None:
        """Redraw once for all the locations of a lookup, which arrive together."""
        if not self._has_new_locations:
            self._has_new_locations = True
            self.call_later(self._show_locations)

    def _show_locations(self) -> None:
        self._has_new_locations = False
        for pane in self.top.query(LineWidget):
            pane.redraw()
