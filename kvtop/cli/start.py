"""Starts a session, then the screen or the batch output over it, and always ends both.

Three things run at once in the beginning. The session starts its collectors, which may take
seconds; the modules of the screen are loaded; and a line on standard error says what takes long.
The screen appears as soon as the session has opened, and is closed again if the rest of the start
fails. A signal cancels whatever runs at that moment, and `Ending` has the exit code.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import logging
import sys
from collections.abc import Callable, Coroutine
from dataclasses import replace
from typing import TYPE_CHECKING

from kvtop.cli.ending import Ending, print_saved_paths, run_event_loop
from kvtop.config.settings import Config
from kvtop.session import load_external_store, make_session
from kvtop.session.base import Session, StartError
from kvtop.util.async_tasks import cancel, first_completed
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from kvtop.app.app import KvtopApp

_log = logging.getLogger("kvtop.run")
_SWITCH_INTERVAL = 0.0005
"""Seconds until a computing thread must let another one run; Python waits ten times as long."""
Reports = Callable[[Session, Config], Coroutine[None, None, int]]
"""Runs without a screen; returns the exit code."""


def run(config: Config, reports: Reports | None = None, reconnect: bool = False) -> int:
    """Run a session to its end, with the screen or else ``reports``; returns the exit code.

    Without a screen, broken connections to other machines are restored only with ``reconnect``.
    """
    return run_event_loop(_run(config, reports, reconnect))


async def show(session: Session, make_app: Callable[[Session], KvtopApp]) -> int:
    """Show a session that has no processes, such as a replay."""
    ending = Ending()
    try:
        start = asyncio.create_task(session.start())
        ending.cancel_on_signal(start)
        await start
        return await _show_screen(session, ending, make_app)
    except asyncio.CancelledError:
        if ending.code:
            return ending.code
        raise
    finally:
        ending.ignore_signals()
        await session.stop()
        print_saved_paths(session.saved_paths)


async def _run(config: Config, reports: Reports | None, reconnect: bool) -> int:
    ending = Ending()
    if config.pick:
        picked = await _pick(config, ending)
        if not picked:
            return ending.code
        config = replace(config, pick=False, attach=picked)
    if reports is None and config.headless:
        reports = _reports
    session = _make_session(config, reconnect=reconnect or reports is None)
    try:
        start = asyncio.create_task(session.start())
        ending.cancel_on_signal(start)
        progress = asyncio.create_task(_print_what_starts(session))
        start.add_done_callback(lambda _: progress.cancel())
        if reports is None:
            await _load_screen(session, start)
            progress.cancel()
            return await _show_screen(session, ending, start=start) or await end_recording(session)
        await start
        main = asyncio.create_task(reports(session, config))
        ending.cancel_on_signal(main)
        return await main
    except asyncio.CancelledError:
        if ending.code:
            return ending.code
        raise
    except StartError as error:
        _log.error("%s", error)
        print(f"kvtop: {error}", file=sys.stderr)
        return 1
    except Exception:
        _log.exception("kvtop failed")
        raise
    finally:
        ending.ignore_signals()
        await session.stop()
        for line in session.output:
            print(safe_text(line.expandtabs()), file=sys.stderr)
        if session.epilogue:
            print(f"kvtop: {session.epilogue}.", file=sys.stderr)
        print_saved_paths(session.saved_paths)
        _log.info("ended")


async def _load_screen(session: Session, start: asyncio.Task[None]) -> None:
    """Return once there is something to show; errors of `start` are raised."""
    # Otherwise each step of the start would wait 5 ms for the thread that loads modules.
    sys.setswitchinterval(_SWITCH_INTERVAL)
    # The collector would need 15 ms to find that modules are no garbage.
    gc.disable()
    if not session.config.ssh:
        # To load the screen takes 0.3 s. Meanwhile perf can attach, if it was started before.
        await _wait_until_opened(session, start)
    await asyncio.to_thread(importlib.import_module, "kvtop.app.app")
    await _wait_until_opened(session, start)


async def _wait_until_opened(session: Session, start: asyncio.Task[None]) -> None:
    await first_completed(session.opened.wait(), asyncio.shield(start))


async def _print_what_starts(session: Session) -> None:
    while not session.waiting_for:  # noqa: ASYNC110
        await asyncio.sleep(1.0)
    if sys.stderr.isatty():
        print(f"kvtop: starting {session.waiting_for} ...", file=sys.stderr)


def _make_session(config: Config, reconnect: bool) -> Session:
    own = load_external_store(config)
    if not config.ssh and (own is None or not own.hosts):
        return make_session(config)
    from kvtop.remote.session import RemoteSession

    # A script gets an error when a connection breaks, and no figures with a gap.
    return RemoteSession(config, reconnect=reconnect, own=own)


async def _pick(config: Config, ending: Ending) -> tuple[int, ...]:
    from kvtop.app.picker import PickerApp, pick

    app = PickerApp(config.theme)
    ending.on_signal(lambda code: app.exit(()))
    return await pick(app, config)


async def _reports(session: Session, config: Config) -> int:
    from kvtop.cli.print_report import print_reports

    code = await print_reports(session, config)
    return code or await end_recording(session) or int(session.incomplete)


async def end_recording(session: Session) -> int:
    """End the recording; return 1, and print why, where it holds less than the run."""
    recorder = session.recorder
    if recorder is None:
        return 0
    await recorder.stop()
    if recorder.problem:
        print(f"kvtop: {recorder.problem}", file=sys.stderr)
    return int(bool(recorder.problem))


async def _show_screen(
    session: Session,
    ending: Ending,
    make_app: Callable[[Session], KvtopApp] | None = None,
    start: asyncio.Task[None] | None = None,
) -> int:
    """Show a session to the end. If `start` fails, the screen ends and the error is raised."""
    app: KvtopApp = (make_app or importlib.import_module("kvtop.app.app").KvtopApp)(session)
    gc.freeze()
    gc.enable()
    # Textual reads keys and writes the screen in threads, too.
    sys.setswitchinterval(_SWITCH_INTERVAL)
    if start is None:
        return await ending.run(app, mouse=not session.config.no_mouse)
    start.add_done_callback(
        lambda ended: app.exit(1) if ended.cancelled() or ended.exception() else None
    )
    code = await ending.run(app, mouse=not session.config.no_mouse)
    if start.done():
        await start
    else:
        await cancel(start)
    return code
