"""Another user can neither redirect nor read the files that root's kvtop writes."""

from __future__ import annotations

import logging
import os
import stat
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from kvtop.config.crash_log import report_crash
from kvtop.formats.recording.files import RecordingFiles
from kvtop.formats.recording.meta import RecordingError
from kvtop.linux import output_files
from kvtop.linux.output_files import (
    UnsafePathError,
    open_for_append,
    prepare_data_directory,
    write_file,
    write_new_file,
)
from kvtop.session.debug_log import LogFileHandler
from kvtop.session.earlier_recording import back_up_existing
from tests.collectors.helpers import KVTOP, compiled, installed, kvtop, processes
from tests.corpus.selection import RUNS
from tests.e2e.terminal import Terminal
from tests.environment import needs_perf
from tests.security.attacker import ATTACKER, Sandbox

SUDO_USER = 54322
SUDO = {"SUDO_UID": str(SUDO_USER), "SUDO_GID": str(SUDO_USER)}
RECORDING = RUNS["cpp"]
CONVERSIONS = [
    pytest.param(["report", RECORDING, "-o", "out.html"], id="report"),
    pytest.param(["flame", RECORDING, "-o", "out.svg"], id="flame"),
    pytest.param(["diff", RECORDING, RECORDING, "-o", "out.md"], id="diff"),
]


def append(path: Path, data: bytes) -> None:
    with os.fdopen(open_for_append(path, make_parents=True), "wb") as log:
        log.write(data)


Writer = Callable[[Path, bytes], None]
every_writer = pytest.mark.parametrize("write", [write_file, write_new_file, append])


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def make_directory(path: Path, permissions: int, uid: int = 0, gid: int = 0) -> Path:
    path.mkdir()
    os.chown(path, uid, gid)
    path.chmod(permissions)
    return path


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture
def victim(sandbox: Sandbox) -> Path:
    """Provide a file of root's that the attacker wants overwritten."""
    return sandbox.write_secret_file("victim")


@pytest.fixture(params=["attacker's", "sticky", "world-writable", "group-writable"])
def shared(request: pytest.FixtureRequest, sandbox: Sandbox) -> Path:
    """Provide each kind of directory that the attacker can write to."""
    permissions, uid, gid = {
        "attacker's": (0o755, ATTACKER, ATTACKER),
        "sticky": (0o1777, 0, 0),
        "world-writable": (0o777, 0, 0),
        "group-writable": (0o775, 0, ATTACKER),
    }[request.param]
    return make_directory(sandbox.directory / "shared", permissions, uid, gid)


@pytest.fixture
def sudo_home(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Act as if under sudo, and provide the home of the invoking user."""
    for name, value in SUDO.items():
        monkeypatch.setenv(name, value)
    return make_directory(sandbox.directory / "home", 0o755, SUDO_USER, SUDO_USER)


# --- The writer ----------------------------------------------------------------------------------


@pytest.mark.live
@every_writer
@pytest.mark.parametrize("kind", ["symlink", "fifo"])
def test_planted_entry_is_refused(
    sandbox: Sandbox, shared: Path, victim: Path, kind: str, write: Writer
) -> None:
    before = contents(sandbox.root_only)
    sandbox.plant(kind, shared / "out", victim)

    with pytest.raises((UnsafePathError, FileExistsError)):
        write(shared / "out", b"data")

    assert contents(sandbox.root_only) == before


@pytest.mark.live
@every_writer
def test_planted_symlink_on_the_way_is_refused(
    sandbox: Sandbox, shared: Path, write: Writer
) -> None:
    sandbox.plant("symlink", shared / "results", sandbox.root_only)

    with pytest.raises(UnsafePathError, match="could have planted"):
        write(shared / "results" / "out", b"data")

    assert contents(sandbox.root_only) == {}


@pytest.mark.live
@every_writer
def test_hard_link_is_not_written_through(
    sandbox: Sandbox, shared: Path, victim: Path, write: Writer
) -> None:
    before = victim.read_bytes()
    sandbox.plant("hard link", shared / "out", victim)

    with suppress(UnsafePathError, FileExistsError):
        write(shared / "out", b"data")

    assert victim.read_bytes() == before


@pytest.mark.live
@every_writer
def test_output_does_not_go_into_a_file_of_the_attacker(
    sandbox: Sandbox, shared: Path, victim: Path, write: Writer
) -> None:
    sandbox.plant("file", shared / "out", victim)
    (shared / "out").chmod(0o600)

    with suppress(UnsafePathError, FileExistsError):
        write(shared / "out", sandbox.secret.encode())

    assert not sandbox.attacker_finds(sandbox.secret, shared)


@pytest.mark.live
def test_own_symlink_does_not_lead_on_through_a_planted_one(sandbox: Sandbox, victim: Path) -> None:
    sandbox.plant("symlink", sandbox.attacker_home / "out", victim)
    (sandbox.directory / "own").symlink_to(sandbox.attacker_home / "out")

    with pytest.raises(UnsafePathError):
        write_file(sandbox.directory / "own", b"data")


@pytest.mark.live
def test_symlink_of_root_that_the_attacker_could_have_renamed_is_refused(
    sandbox: Sandbox, victim: Path
) -> None:
    (sandbox.attacker_home / "out").symlink_to(victim)

    with pytest.raises(UnsafePathError):
        write_file(sandbox.attacker_home / "out", b"data")


@pytest.mark.live
def test_device_that_the_attacker_could_have_renamed_is_refused(sandbox: Sandbox) -> None:
    path = sandbox.attacker_home / "out"
    try:
        os.mknod(path, stat.S_IFCHR | 0o600, Path("/dev/null").stat().st_rdev)
    except PermissionError:
        pytest.skip("needs CAP_MKNOD")

    with pytest.raises(UnsafePathError):
        write_file(path, b"data")


@pytest.mark.live
def test_readable_file_that_the_attacker_could_have_renamed_is_not_used_as_a_log(
    sandbox: Sandbox,
) -> None:
    path = sandbox.attacker_home / "log"
    path.touch()
    path.chmod(0o644)

    with pytest.raises(UnsafePathError, match="other users can read it"):
        append(path, b"data")


@pytest.mark.live
@pytest.mark.parametrize("permissions", [0o755, 0o775, 0o1777])
def test_symlink_of_root_is_followed_where_nobody_else_can_replace_it(
    sandbox: Sandbox, permissions: int
) -> None:
    directory = make_directory(sandbox.directory / "links", permissions)
    (directory / "link").symlink_to(sandbox.root_only)

    write_file(directory / "link" / "out", b"data")

    assert contents(sandbox.root_only) == {"out": b"data"}


SWAP_DIRECTORY_AND_SYMLINK = """
import ctypes, os
os.mkdir("results")
os.symlink({target!r}, "other")
AT_FDCWD, RENAME_EXCHANGE = -100, 2
rename = ctypes.CDLL(None).renameat2
print("ready")
while True:
    rename(AT_FDCWD, b"results", AT_FDCWD, b"other", RENAME_EXCHANGE)
"""


@pytest.mark.live
@every_writer
def test_attacker_cannot_win_a_race_for_a_directory_on_the_way(
    sandbox: Sandbox, write: Writer
) -> None:
    sandbox.start_python(SWAP_DIRECTORY_AND_SYMLINK.format(target=str(sandbox.root_only)))
    written = refused = 0

    while min(written, refused) < 300:
        try:
            write(sandbox.attacker_home / "results" / f"out{written}", b"data")
            written += 1
        except UnsafePathError:
            refused += 1

    assert contents(sandbox.root_only) == {}


# --- Under sudo ----------------------------------------------------------------------------------


@pytest.mark.live
@every_writer
def test_new_file_belongs_to_the_invoking_user(sudo_home: Path, write: Writer) -> None:
    write(sudo_home / "out", b"data")

    status = (sudo_home / "out").stat()
    assert (status.st_uid, status.st_gid, mode(sudo_home / "out")) == (SUDO_USER, SUDO_USER, 0o600)


@pytest.mark.live
def test_new_parents_belong_to_the_invoking_user(sudo_home: Path) -> None:
    append(sudo_home / ".local" / "state" / "debug.log", b"data")

    assert {path.stat().st_uid for path in sudo_home.rglob("*")} == {SUDO_USER}


@pytest.mark.live
@pytest.mark.usefixtures("sudo_home")
def test_files_in_a_private_directory_of_root_stay_with_root(sandbox: Sandbox) -> None:
    append(sandbox.root_only / "state" / "debug.log", b"data")

    assert {path.stat().st_uid for path in sandbox.root_only.rglob("*")} == {0}


@pytest.mark.live
@pytest.mark.usefixtures("sudo_home")
def test_state_directory_of_root_stays_with_root(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = sandbox.directory.resolve() / "kvtop"
    monkeypatch.setattr(output_files, "ROOT_STATE_DIRECTORY", state)

    RecordingFiles(state, 1e9, 1e9)

    assert state.stat().st_uid == 0


@pytest.mark.live
@pytest.mark.usefixtures("sudo_home")
@pytest.mark.parametrize("write", [write_file, append])
def test_existing_file_of_root_is_not_given_away(sandbox: Sandbox, write: Writer) -> None:
    path = sandbox.directory / "out"
    path.touch()

    write(path, b"data")

    assert path.stat().st_uid == 0


@pytest.mark.live
def test_symlink_of_the_invoking_user_leads_to_their_own_directory(sudo_home: Path) -> None:
    real = make_directory(sudo_home / "real", 0o700, SUDO_USER, SUDO_USER)
    (sudo_home / "link").symlink_to("real")
    os.lchown(sudo_home / "link", SUDO_USER, SUDO_USER)

    write_file(sudo_home / "link" / "out", b"data")

    assert contents(real) == {"out": b"data"}


@pytest.mark.live
@every_writer
@pytest.mark.parametrize("name", ["victim", "new", "parent/new"])
def test_symlink_of_the_invoking_user_does_not_lead_to_files_of_root(
    sandbox: Sandbox, sudo_home: Path, victim: Path, name: str, write: Writer
) -> None:
    before = contents(sandbox.root_only)
    (sudo_home / "link").symlink_to(sandbox.root_only)
    os.lchown(sudo_home / "link", SUDO_USER, SUDO_USER)

    with pytest.raises((UnsafePathError, FileNotFoundError)):
        write(sudo_home / "link" / name, b"data")

    assert contents(sandbox.root_only) == before


# --- Commands ------------------------------------------------------------------------------------


@pytest.mark.live
@pytest.mark.parametrize(
    "arguments",
    [
        *CONVERSIONS,
        pytest.param(["--once", "--debug", "out.log"], id="debug"),
        pytest.param(["--once", "1", "--record", "out.kvtop"], id="record"),
    ],
)
def test_command_refuses_a_planted_symlink(
    sandbox: Sandbox, victim: Path, arguments: list[str]
) -> None:
    before = contents(sandbox.root_only)
    sandbox.plant("symlink", sandbox.attacker_home / arguments[-1], victim)

    result = kvtop(*arguments, cwd=sandbox.attacker_home)

    assert result.returncode == 2
    assert "symlink that another user could have planted" in result.stderr
    assert contents(sandbox.root_only) == before


@pytest.mark.live
def test_command_log_refuses_a_planted_symlink(sandbox: Sandbox, victim: Path) -> None:
    before = victim.read_bytes()
    sandbox.plant("symlink", sandbox.attacker_home / "log", victim)

    result = kvtop("--once", "--command-log", "log", "--", "echo", "x", cwd=sandbox.attacker_home)

    assert result.returncode == 2
    assert victim.read_bytes() == before


@pytest.mark.live
@pytest.mark.parametrize("option", ["-o", "--append"])
def test_bench_does_not_let_pyperf_follow_a_planted_symlink(sandbox: Sandbox, option: str) -> None:
    sandbox.plant("symlink", sandbox.attacker_home / "out.json", sandbox.root_only / "made")
    quick = "--debug-single-value"

    result = kvtop(
        "bench", "cluster.write.8", "--", quick, option, "out.json", cwd=sandbox.attacker_home
    )

    assert result.returncode == 2
    assert contents(sandbox.root_only) == {}


@pytest.mark.live
@pytest.mark.parametrize("arguments", CONVERSIONS)
def test_converted_file_is_private_to_the_invoking_user(
    sudo_home: Path, arguments: list[str]
) -> None:
    kvtop(*arguments, cwd=sudo_home, check=True)

    output = sudo_home / arguments[-1]
    assert (output.stat().st_uid, mode(output)) == (SUDO_USER, 0o600)


@pytest.mark.live
@pytest.mark.parametrize("output", ["-", "/dev/stdout", ">(cat)"])
def test_output_can_go_to_a_pipe(output: str) -> None:
    script = f'"$@" -o {output}'
    command = ["bash", "-c", script, "bash", *KVTOP, "flame", str(RECORDING), "--format", "svg"]

    assert b"</svg>" in subprocess.check_output(command)


@pytest.mark.live
def test_report_does_not_replace_a_file_that_the_user_did_not_name(tmp_path: Path) -> None:
    (tmp_path / "run.kvtop").write_bytes(RECORDING.read_bytes())
    (tmp_path / "run.html").write_text("precious")

    kvtop("report", "run.kvtop", cwd=tmp_path, check=True)

    assert (tmp_path / "run.html").read_text() == "precious"
    assert "</html>" in (tmp_path / "run_2.html").read_text()


def test_record_does_not_replace_an_old_file_that_is_no_recording(tmp_path: Path) -> None:
    (tmp_path / "run.kvtop").write_bytes(RECORDING.read_bytes())
    (tmp_path / "run.kvtop.old").write_text("precious")

    with pytest.raises(RecordingError, match=r"run\.kvtop\.old exists and is not a recording"):
        back_up_existing(tmp_path / "run.kvtop")

    assert (tmp_path / "run.kvtop.old").read_text() == "precious"


def test_log_rotation_does_not_replace_a_file_that_is_no_log(tmp_path: Path) -> None:
    (tmp_path / "notes").write_text("full")
    (tmp_path / "notes.1").write_text("precious")
    handler = LogFileHandler(tmp_path / "notes")
    handler.max_bytes = 5

    handler.emit(logging.makeLogRecord({"msg": "next"}))
    handler.close()

    assert contents(tmp_path) == {"notes": b"next\n", "notes.1": b"precious", "notes.2": b"full"}


@pytest.mark.live
def test_crash_log_does_not_follow_a_planted_symlink(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(sandbox.attacker_home))
    sandbox.plant("symlink", sandbox.attacker_home / "kvtop", sandbox.root_only)

    report_crash(ValueError("bug"))

    assert contents(sandbox.root_only) == {}


# --- Keys ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.live
@needs_perf
@pytest.mark.parametrize(
    ("key", "suffix", "notice"),
    [("s", ".svg", "Saved"), ("S", "", "Saved"), ("R", ".kvtop", "Press R to stop")],
)
def test_key_does_not_follow_symlinks_under_the_coming_names(
    sandbox: Sandbox, key: str, suffix: str, notice: str
) -> None:
    for second in range(120):
        name = time.strftime("kvtop-%Y%m%d-%H%M%S", time.localtime(time.time() + second))
        sandbox.plant(
            "symlink", sandbox.attacker_home / (name + suffix), sandbox.root_only / "made"
        )
    target = sandbox.start(compiled(sandbox.directory, "spin.c"))
    command = [*KVTOP, "--output-dir", str(sandbox.attacker_home), str(target.pid)]

    with Terminal(command, 140, 40, sandbox.directory) as terminal:
        terminal.wait_for("leaf|by_three")
        terminal.keys(key)
        terminal.wait_for(notice)

    assert contents(sandbox.root_only) == {}
    assert len(list(sandbox.attacker_home.glob(f"kvtop-*_2{suffix}"))) == 1


def save_raw_samples(sandbox: Sandbox, directory: Path) -> Path:
    """Press S on a process of root that has the secret in its environment; return the result."""
    # Address randomization can leave an unmapped page below the environment, where perf stops.
    program = [
        "setarch",
        "--addr-no-randomize",
        "env",
        "-i",
        f"DB_PASSWORD={sandbox.secret}",
        str(compiled(sandbox.directory, "spin.c")),
    ]
    with processes(program) as (target,):
        command = [*KVTOP, "--call-graph", "dwarf", "--output-dir", str(directory), str(target.pid)]
        with Terminal(command, 140, 40, sandbox.directory) as terminal:
            terminal.wait_for("leaf|by_three")
            terminal.keys("S")
            terminal.wait_for("Saved")
    (saved,) = directory.glob("kvtop-*")
    return saved


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_another_user_cannot_read_the_stack_memory_in_perf_data(sandbox: Sandbox) -> None:
    saved = save_raw_samples(sandbox, sandbox.directory)

    assert sandbox.secret.encode() in (saved / "perf.data").read_bytes()
    assert not sandbox.attacker_finds(sandbox.secret, saved)
    assert {mode(path) for path in (saved, *saved.rglob("*"))} == {0o600, 0o700}


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_perf_data_saved_under_sudo_is_the_users_and_still_opens_under_sudo(
    sandbox: Sandbox, sudo_home: Path
) -> None:
    saved = save_raw_samples(sandbox, sudo_home)

    assert {path.stat().st_uid for path in (saved, *saved.rglob("*"))} == {SUDO_USER}
    assert "by_three" in (saved / "perf.unfold").read_text()
    assert "by_three" in kvtop("flame", saved / "perf.data", "--format", "folded").stdout


# --- Data directories ----------------------------------------------------------------------------


@pytest.mark.live
def test_shared_data_directory_is_refused(shared: Path) -> None:
    with pytest.raises(UnsafePathError, match="another user can change"):
        prepare_data_directory(shared, hand_over=False)


@pytest.mark.live
def test_data_directory_that_the_attacker_could_swap_is_refused(sandbox: Sandbox) -> None:
    directory = make_directory(sandbox.attacker_home / "data", 0o700)

    with pytest.raises(UnsafePathError, match="another user can change"):
        prepare_data_directory(directory, hand_over=False)


@pytest.mark.live
def test_new_data_directory_in_a_sticky_one_is_accepted(sandbox: Sandbox) -> None:
    directory = make_directory(sandbox.directory / "tmp", 0o1777) / "data"

    prepare_data_directory(directory, hand_over=False)

    assert mode(directory) == 0o700


@pytest.mark.live
@pytest.mark.parametrize("kind", ["symlink", "file"])
def test_data_directory_with_an_entry_of_the_attacker_is_refused(
    sandbox: Sandbox, victim: Path, kind: str
) -> None:
    node = sandbox.root_only / "data" / "node0"
    node.mkdir(parents=True)
    sandbox.plant(kind, node / "lock", victim)

    with pytest.raises(UnsafePathError):
        prepare_data_directory(node.parent, ["node*"], hand_over=False)


@pytest.mark.live
@pytest.mark.parametrize(
    "arguments",
    [
        [*KVTOP, "--once", "--dir"],
        [*KVTOP, "watch", "--output-dir"],
        [installed("raft_server"), "--config", "test.conf", "--dir"],
    ],
    ids=["cluster", "watch", "server"],
)
def test_command_refuses_a_directory_of_the_attacker(
    sandbox: Sandbox, arguments: list[str]
) -> None:
    (sandbox.directory / "test.conf").write_text("node0ip=127.0.0.1\nnode0port=19999\n")

    result = subprocess.run(
        [*arguments, sandbox.attacker_home],
        capture_output=True,
        text=True,
        cwd=sandbox.directory,
        timeout=30,
    )

    assert result.returncode == 2
    assert "another user can change" in result.stderr
    assert contents(sandbox.attacker_home) == {}


@pytest.mark.live
def test_watch_does_not_list_a_file_that_a_planted_index_leads_to(
    sandbox: Sandbox, victim: Path
) -> None:
    sandbox.plant("symlink", sandbox.attacker_home / "incidents.txt", victim)

    result = kvtop("watch", "--list", "--output-dir", sandbox.attacker_home)

    assert result.returncode == 2
    assert sandbox.secret not in result.stdout


def test_watch_prunes_only_files_with_its_own_names(tmp_path: Path) -> None:
    (tmp_path / "2026-release.kvtop").write_text("precious")

    RecordingFiles(tmp_path, 1e9, keep=0).next_path(time.time())

    assert (tmp_path / "2026-release.kvtop").exists()
