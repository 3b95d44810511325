"""Tests running a command as a target: its output, its exit, and errors at startup."""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from msgspec import Struct

from kvtop.collectors.command import Command
from kvtop.model.events import CommandExit, CounterReading, Event, LogLine, StackSample
from kvtop.targets.attach import AttachError
from tests.collectors.helpers import compiled, of_kind, until


async def run(*argv: str, log: Path | None = None) -> tuple[Command, list[Event]]:
    command = Command(argv, log)
    events: list[Event] = []
    try:
        await command.prepare()
        await command.start_program()
        async with asyncio.timeout(20):
            await command.follow(events.append)
            await command.ended.wait()
    finally:
        await command.stop()
    return command, events


def descriptors() -> set[str]:
    return {path.name for path in Path("/proc/self/fd").iterdir()}


def texts(events: list[Event]) -> list[str]:
    return [event.text for event in events if isinstance(event, LogLine)]


@pytest.mark.live
async def test_the_launcher_waits_until_the_program_is_started() -> None:
    command = Command(["true"])
    await command.prepare()
    assert psutil.Process(command.pid).is_running()
    assert psutil.Process(command.pid).exe() == psutil.Process().exe()
    assert not command.ended.is_set()
    await command.start_program()
    async with asyncio.timeout(20):
        await command.ended.wait()
    await command.stop()
    assert command.describe_exit() == f"true({command.pid}) exited with code 0"


@pytest.mark.live
async def test_output_becomes_log_lines_and_the_exit_code_is_reported() -> None:
    script = "echo one; echo 'two\x1b[31m' >&2; printf three; exit 7"
    command, events = await run("sh", "-c", script)
    assert texts(events) == ["one", "two\\x1b[31m", "three"]
    assert command.describe_exit() == f"sh({command.pid}) exited with code 7"


async def exit_of(*argv: str) -> tuple[CommandExit, float]:
    """Run a command; return its exit, and the time at which it was allowed to start."""
    command = Command(argv)
    events: list[Event] = []
    try:
        await command.prepare()
        released_at = time.monotonic()
        await command.start_program()
        await command.run(events.append)
    finally:
        await command.stop()
    (ending,) = of_kind(events, CommandExit)
    return ending, released_at


@pytest.mark.live
async def test_the_run_time_begins_when_the_program_is_executed() -> None:
    ending, released_at = await exit_of("sleep", "0.2")

    assert ending.started_at >= released_at
    assert ending.wall_seconds >= 0.2


@pytest.mark.live
async def test_the_cpu_time_includes_children() -> None:
    burn = "import time\nwhile time.process_time() < 0.3: pass"

    ending, _ = await exit_of("sh", "-c", '"$0" -c "$1"; exit 3', sys.executable, burn)

    assert ending.user_seconds + ending.system_seconds >= 0.29
    assert (ending.exit_status, ending.signal) == (3, "")


@pytest.mark.live
async def test_the_disk_writes_include_children() -> None:
    # Not in tmp_path, which may be in memory.
    with tempfile.NamedTemporaryFile(dir=Path(__file__).parent) as file:
        ending, _ = await exit_of(
            "sh", "-c", 'head -c 1000000 /dev/zero >"$0"; sync "$0"', file.name
        )

    assert ending.disk_written_bytes == pytest.approx(1_000_000, rel=0.2)


@pytest.mark.live
async def test_a_counter_covers_only_the_run_time() -> None:
    command = Command(["true"])
    events: list[Event] = []
    try:
        await command.prepare()
        await command.start_program()
        await command.run(events.append)
    finally:
        await command.stop()
    (ending,) = of_kind(events, CommandExit)

    reading = command.within_run(CounterReading(ending.time + 1, 60.0, "true", "faults", 50, ""))

    assert reading is not None
    assert (reading.time, reading.interval) == (ending.time, ending.wall_seconds)


@pytest.mark.live
async def test_the_wait_for_perf_is_not_counted_as_idle_time() -> None:
    command = Command(["true"])
    try:
        await command.prepare()
        waiting = CounterReading(time.monotonic(), 0.5, "true", "task-clock", 0, "msec")
        await command.start_program()
    finally:
        await command.stop()

    assert command.within_run(waiting) is None


@pytest.mark.live
async def test_the_peak_rss_is_that_of_the_program() -> None:
    # The program inherits the peak of this process, so it must use more.
    size = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss + 20_000_000

    ending, _ = await exit_of(sys.executable, "-c", f"b'x' * {size}")

    assert ending.peak_rss is not None
    assert size < ending.peak_rss < 2 * size


@pytest.mark.live
async def test_the_memory_of_kvtop_is_not_reported_as_the_programs() -> None:
    ending, _ = await exit_of("true")

    assert ending.peak_rss is None


@pytest.mark.live
async def test_samples_from_before_the_exec_are_the_launchers() -> None:
    command = Command([sys.executable, "-c", "import time; time.sleep(60)"])

    def sample_now() -> StackSample:
        name = Path(f"/proc/{command.pid}/comm").read_text().strip()
        return StackSample(time.monotonic(), command.pid, command.pid, name, "cpu-clock", 1, 0)

    try:
        await command.prepare()
        before = sample_now()
        await command.start_program()
        after = sample_now()
    finally:
        await command.stop()

    assert (command.is_of_launcher(before), command.is_of_launcher(after)) == (True, False)


@pytest.mark.live
async def test_a_flood_of_output_does_not_block_the_program() -> None:
    command, events = await run("seq", "-f", "line %.0f", "0", "299999")
    assert command.returncode == 0
    lines = texts(events)
    assert lines[-1] == "line 299999" or lines[-2] == "line 299999"
    assert len(lines) < 20_000
    assert any("more lines omitted" in line for line in lines)


@pytest.mark.live
async def test_output_is_appended_to_the_log_file(tmp_path: Path) -> None:
    log = tmp_path / "out"
    log.write_text("before\n")
    _, events = await run("sh", "-c", "echo one", log=log)
    assert log.read_text() == "before\none\n"
    assert texts(events) == [f"its output goes to {log}"]


def test_an_unwritable_log_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(AttachError, match="cannot write"):
        Command(["true"], tmp_path / "nowhere" / "out")


@pytest.mark.live
async def test_stopping_kills_the_whole_process_group() -> None:
    command = Command(["sh", "-c", "sleep 60 & p=$!; trap '' TERM; echo $p; wait; sleep 60"])
    await command.prepare()
    await command.start_program()
    events: list[Event] = []
    following = asyncio.create_task(command.follow(events.append))
    child = int((await until(lambda: texts(events)))[0])
    assert os.getpgid(child) == command.pid != os.getpgrp()
    following.cancel()
    await command.stop()
    assert command.returncode == -signal.SIGKILL
    assert command.describe_exit() == f"sh({command.pid}) was terminated when kvtop exited"
    assert not psutil.pid_exists(command.pid)
    assert not psutil.pid_exists(child) or psutil.Process(child).status() == "zombie"


@pytest.mark.live
async def test_stopping_before_the_start_leaves_nothing_behind(tmp_path: Path) -> None:
    before = descriptors()
    marker_file = tmp_path / "made"
    command = Command(["touch", str(marker_file)])
    await command.prepare()
    await command.stop()
    await command.stop()
    assert command.describe_exit() == f"touch({command.pid}) was terminated when kvtop exited"
    assert not marker_file.exists()
    assert not psutil.pid_exists(command.pid)
    await until(lambda: descriptors() == before)  # Another thread may briefly have a file open.


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("kvtop-no-such", "there is no such command in PATH"),
        ("{directory}/nothing", "there is no such file"),
        ("{directory}", "it is a directory"),
        ("{directory}/plain", "it is not executable; see chmod"),
    ],
)
def test_a_program_that_cannot_be_found_is_refused(tmp_path: Path, name: str, reason: str) -> None:
    (tmp_path / "plain").write_text("hello")

    with pytest.raises(AttachError, match=reason):
        Command([name.format(directory=tmp_path)])


@pytest.mark.live
async def test_an_executable_file_that_is_not_a_program_is_refused(tmp_path: Path) -> None:
    plain = tmp_path / "plain"
    plain.write_text("hello")
    plain.chmod(0o755)
    command = Command([str(plain)])
    await command.prepare()
    with pytest.raises(AttachError, match="neither a program nor a script"):
        await command.start_program()
    await command.stop()


@pytest.mark.live
async def test_a_missing_interpreter_is_not_reported_as_a_missing_script(tmp_path: Path) -> None:
    script = tmp_path / "script"
    script.write_text("#!/no/such/interpreter\n")
    script.chmod(0o755)
    command = Command([str(script)])
    await command.prepare()

    with pytest.raises(AttachError, match="its interpreter does not exist"):
        await command.start_program()
    await command.stop()

    assert command.describe_exit() == ""


PRINT_LC_CTYPE_OF_COMMAND = """
import asyncio
from kvtop.collectors.command import Command

async def main():
    command = Command(["sh", "-c", "echo ${LC_CTYPE-unset}"], foreground=True)
    await command.prepare()
    await command.start_program()
    await command.ended.wait()
    await command.stop()

asyncio.run(main())
"""


@pytest.mark.live
@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}, {"LC_CTYPE": "C.UTF-8"}], ids=str)
def test_the_program_gets_the_locale_that_kvtop_was_given(locale: dict[str, str]) -> None:
    others = {name: value for name, value in os.environ.items() if not name.startswith("LC_")}

    output = subprocess.check_output(
        [sys.executable, "-c", PRINT_LC_CTYPE_OF_COMMAND],
        env={**others, "LANG": "C", **locale},
        text=True,
        timeout=60,
    )

    assert output.strip() == locale.get("LC_CTYPE", "unset")


class Choices(Struct, frozen=True):
    """What is chosen for a command before it runs."""

    call_graph: str
    is_plain_python: bool = False
    python_frames: bool = False


async def choices_for(*argv: str | Path) -> Choices:
    command = Command([str(argument) for argument in argv])
    try:
        return Choices(command.call_graph, command.is_plain_python, command.target.python_frames)
    finally:
        await command.stop()


@pytest.mark.live
@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["sleep"], Choices("dwarf")),
        ([sys.executable], Choices("dwarf", is_plain_python=True)),
        ([sys.executable, "-X", "perf_jit", "app.py"], Choices("dwarf", is_plain_python=True)),
        ([sys.executable, "-X", "perf", "app.py"], Choices("fp", python_frames=True)),
    ],
)
async def test_the_call_graph_suits_the_command(argv: list[str], expected: Choices) -> None:
    assert await choices_for(*argv) == expected


@pytest.mark.live
async def test_a_python_script_is_recognized_by_its_shebang(tmp_path: Path) -> None:
    script = tmp_path / "tool"
    script.write_text("#!/usr/bin/env -S python3 -u\n")
    script.chmod(0o755)

    assert await choices_for(script) == Choices("dwarf", is_plain_python=True)


@pytest.mark.live
async def test_a_program_without_unwind_tables_uses_frame_pointers(tmp_path: Path) -> None:
    program = compiled(tmp_path, "spin.c", "-Wl,--no-eh-frame-hdr")

    assert await choices_for(program) == Choices("fp")


async def test_a_jit_runtime_uses_frame_pointers(tmp_path: Path) -> None:
    node = shutil.copy("/bin/sleep", tmp_path / "node")

    assert await choices_for(node) == Choices("fp")


@pytest.mark.live
@pytest.mark.parametrize("mode", ["foreground", "captured"])
async def test_no_descendant_outlives_a_kvtop_that_is_killed(mode: str) -> None:
    owner = """
import asyncio, sys
from kvtop.collectors.command import Command

async def main():
    script = "sleep 100 & setsid sleep 100 & wait"
    command = Command(["sh", "-c", script], foreground=sys.argv[1] == "foreground")
    await command.prepare()
    await command.start_program()
    await command.ended.wait()

asyncio.run(main())
"""

    def is_running(process: psutil.Process) -> bool:
        with suppress(psutil.NoSuchProcess):
            return process.status() != psutil.STATUS_ZOMBIE
        return False

    with psutil.Popen([sys.executable, "-c", owner, mode]) as kvtop:
        try:
            await until(
                lambda: [child.name() for child in kvtop.children(True)].count("sleep") == 2
            )
            descendants = kvtop.children(recursive=True)
        finally:
            kvtop.kill()

    await until(lambda: not any(map(is_running, descendants)))


@pytest.mark.live
async def test_children_die_with_kvtop_although_their_parent_has_died_first() -> None:
    owner = """
import asyncio, os
from kvtop.collectors.command import Command

async def main():
    command = Command(["sh", "-c", "sleep 100 & echo $!"], foreground=True)
    await command.prepare()
    await command.start_program()
    await command.ended.wait()
    os._exit(0)

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", owner], stdout=subprocess.PIPE) as kvtop:  # noqa: ASYNC220
        assert kvtop.stdout is not None
        async with asyncio.timeout(60):
            # The pipe is closed only when sleep has died.
            assert await asyncio.to_thread(kvtop.stdout.read)
