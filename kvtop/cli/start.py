"""Starts a session, runs the UI or the headless output on it, and always cleans up.

The UI's modules are imported while perf attaches. The session waits until the panes are drawn, so
that they can show the rest of its start-up. If that fails, the UI closes again. A signal cancels
the current step, and `Shutdown` provides the exit code.
"""

from __future__ import annotations

import asyncio
import gc
import importlib
import logging
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from kvtop.cli.metrics import serving_metrics
from kvtop.cli.shutdown import Shutdown, print_saved_paths, run_event_loop, stop_recording
from kvtop.cli.streams import open_stdout_substitute, show_status
from kvtop.cli.targets import DEFAULT_RECORDING
from kvtop.config.settings import Config, UsageError
from kvtop.linux.terminal import is_background_job
from kvtop.session import make_session
from kvtop.session.errors import StartError
from kvtop.session.head_start import head_start
from kvtop.util.async_tasks import cancel, first_completed
from kvtop.util.sanitize import safe_text
lazy from kvtop.app.app import KvtopApp
lazy from kvtop.cli.headless.loop import import_analysis, print_reports
lazy from kvtop.fleet.prometheus.exporter import Exporter
lazy from kvtop.session.base import Session
lazy from kvtop.session.earlier_recording import replace_old
lazy from kvtop.session.recorder import check_can_record

_log = logging.getLogger("kvtop.run")
_SWITCH_INTERVAL = 0.0005
"""How long a thread may hold the GIL while another waits, in seconds. The default is 0.005."""
Reporter = Callable[["Session", Config], Coroutine[None, None, int]]
"""The type of a coroutine function that prints a headless run's output and returns the exit
code."""


def run(config: Config) -> int:
    """Run a single session, serving metrics if requested, and return the exit code."""
    with serving_metrics(config) as exporter:
        return run_session(config, None, exporter)


def run_session(config: Config, reporter: Reporter | None, exporter: Exporter | None) -> int:
    """Run a session to its end, while ``exporter`` publishes its metrics. Returns the exit code."""
    if config.record is not None:
        check_can_record(config.record)
    with _printing_reports(config):
        return run_event_loop(_run(config, reporter, exporter))


@contextmanager
def _printing_reports(config: Config) -> Iterator[None]:
    """Redirect ``sys.stdout`` to the report's destination. A profiled command is not affected."""
    if config.report is not None:
        try:
            file = open_stdout_substitute(config.report)
        except OSError as error:
            raise UsageError(f"--report {config.report}: {error.strerror}.") from None
        with file, redirect_stdout(file):
            yield
    elif config.runs_foreground_command and not config.json:
        with redirect_stdout(sys.stderr):
            yield
    else:
        yield


async def show(
    session: Session, starting: Coroutine[None, None, None], make_app: Callable[[Session], KvtopApp]
) -> int:
    """Show a session that collects no data, such as a replay, and return the exit code.

    ``starting`` is awaited before the UI opens.
    """
    shutdown = Shutdown()
    try:
        start = asyncio.create_task(starting)
        shutdown.cancel_on_signal(start)
        await start
        return await _run_ui(session, shutdown, make_app)
    except asyncio.CancelledError:
        if shutdown.exit_code:
            return shutdown.exit_code
        raise
    finally:
        shutdown.ignore_signals()
        await session.stop()
        print_saved_paths(session.saved_paths)


async def _run(config: Config, reporter: Reporter | None, exporter: Exporter | None) -> int:
    shutdown = Shutdown(reports_at_end=config.once)
    async with head_start(config):
        if reporter is None and config.headless:
            reporter = _headless_reporter(config)
        session = make_session(config)
        exit_code = await _run_to_end(session, reporter, exporter, shutdown)
    return shutdown.exit_code or exit_code  # The signal may have come during the clean-up.


def _headless_reporter(config: Config) -> Reporter:
    if config.once and config.command:
        sys.setswitchinterval(_SWITCH_INTERVAL)  # A thread imports the analysis later.
    else:
        # Import now, so that the import does not compete with the targets while they are measured.
        import_analysis()
    return print_reports


async def _run_to_end(
    session: Session, reporter: Reporter | None, exporter: Exporter | None, shutdown: Shutdown
) -> int:
    config = session.config
    start = asyncio.create_task(session.start())
    exporting = asyncio.create_task(_export_metrics(session, start, exporter))
    try:
        shutdown.cancel_on_signal(start)
        if reporter is None:
            session.may_measure.clear()
            try:
                await _import_ui(session, start)
            finally:
                show_status("")
            return await _run_ui(session, shutdown, start=start) or await stop_recording(session)
        progress = asyncio.create_task(_print_slow_start(session))
        start.add_done_callback(lambda _: progress.cancel())
        if config.runs_foreground_command:
            # The command may already be reading keys before start-up has finished.
            shutdown.leave_keys_to_command(lambda: session.is_measuring and not session.ended)
        await _wait_for_start(session, start)
        main = asyncio.create_task(reporter(session, config))
        await asyncio.sleep(0)  # A task that is cancelled before its first step cannot report.
        shutdown.cancel_on_signal(main)
        exit_code = await main
        return _command_status(session) or exit_code
    except asyncio.CancelledError:
        if shutdown.exit_code:
            return shutdown.exit_code
        raise
    except StartError as error:
        _log.error("%s", error)
        print(f"kvtop: {error}", file=sys.stderr)
        return 1
    except Exception:
        _log.exception("kvtop failed")
        raise
    finally:
        shutdown.ignore_signals()
        await cancel(exporting)
        await session.stop()
        _print_epilogue(session)
        _keep_earlier_recording(session, start)
        _log.info("ended")


async def _wait_for_start(session: Session, start: asyncio.Task[None]) -> None:
    try:
        await start
    except asyncio.CancelledError:
        if not (session.config.once and session.is_measuring):
            raise


async def _export_metrics(
    session: Session, start: asyncio.Task[None], exporter: Exporter | None
) -> None:
    if exporter is None:
        return
    await asyncio.shield(start)
    await exporter.follow(session)


def _command_status(session: Session) -> int:
    ending = session.state.command_exit
    if ending is None or not session.config.runs_foreground_command:
        return 0
    return ending.exit_status


def _print_epilogue(session: Session) -> None:
    for line in session.output:
        print(safe_text(line.expandtabs()), file=sys.stderr)
    if session.epilogue:
        print(f"kvtop: {session.epilogue}.", file=sys.stderr)
    print_saved_paths(session.saved_paths)


def _keep_earlier_recording(session: Session, start: asyncio.Task[None]) -> None:
    """Say where the earlier file of ``--record`` is. After a good run, it becomes FILE.old."""
    path, recorder = session.config.record, session.recorder
    if path is None or recorder is None or (backup := recorder.backup) is None:
        return
    has_started = start.done() and not start.cancelled() and start.exception() is None
    ending = session.state.command_exit
    has_failed = not has_started or recorder.problem or (ending is not None and ending.exit_status)
    # Under the default name, the user has not asked to replace anything.
    if not has_failed and path != Path(DEFAULT_RECORDING):
        backup = replace_old(path, backup)
    print(f"kvtop: the earlier recording is now {safe_text(str(backup))}.", file=sys.stderr)


async def _import_ui(session: Session, start: asyncio.Task[None]) -> None:
    # Otherwise each step of the start would wait 5 ms for the importing thread.
    sys.setswitchinterval(_SWITCH_INTERVAL)
    # The garbage collector would spend 15 ms scanning the new modules in vain.
    gc.disable()
    # The import takes 0.3 s. Start perf first, so that it can attach meanwhile.
    await _wait_until_opened(session, start)
    await asyncio.to_thread(importlib.import_module, "kvtop.app.app")
    await _wait_until_opened(session, start)


async def _wait_until_opened(session: Session, start: asyncio.Task[None]) -> None:
    await first_completed(session.opened.wait(), asyncio.shield(start))


async def _print_slow_start(session: Session) -> None:
    while sys.stderr.isatty() and not is_background_job(2):
        await asyncio.sleep(1.0)
        if session.is_waiting_for_perf:
            print("kvtop: starting perf ...", file=sys.stderr)
            return


async def _run_ui(
    session: Session,
    shutdown: Shutdown,
    make_app: Callable[[Session], KvtopApp] | None = None,
    start: asyncio.Task[None] | None = None,
) -> int:
    app = (make_app or KvtopApp)(session)
    gc.freeze()
    gc.enable()
    # Textual reads keys and writes the screen in threads, too.
    sys.setswitchinterval(_SWITCH_INTERVAL)
    if start is None:
        return await shutdown.run_app(app, mouse=not session.config.no_mouse)
    start.add_done_callback(
        lambda ended: app.exit(1) if ended.cancelled() or ended.exception() else None
    )
    code = await shutdown.run_app(app, mouse=not session.config.no_mouse)
    if start.done():
        await start
    else:
        await cancel(start)
    return code
