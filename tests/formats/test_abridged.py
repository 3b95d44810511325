"""An abridged perf.data gives the samples that plain ``perf script`` prints for the original."""

from __future__ import annotations

import random
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.rewriter.synthetic_records import CONTEXT_KERNEL, CONTEXT_USER, ROUND
from kvtop.collectors.perf.script.parser import SCRIPT_OPTIONS
from kvtop.formats.model import ProfileError, ReadOptions
from kvtop.formats.perf.abridged import AbridgedFile, CannotAbridge
from kvtop.formats.perf.damage import samples_hidden_in
from kvtop.formats.perf_process import PerfScript
from kvtop.formats.read import open_profile
from kvtop.model.profile.frames import FrameKind
from tests.collectors.helpers import compiled
from tests.environment import TRACEPOINTS, needs, needs_perf
from tests.factories.perf_data import perf_data, record

pytestmark = [pytest.mark.live, needs_perf]

CLOCK = "-e cpu-clock:u -F 4000"
BPF_PROGRAM = 0xFFFF_FFFF_F100_0000
MODULES = range(0xFFFF_FFFF_F000_0000, 0xFFFF_FFFF_F001_0000, 0x1000)
FIRST_PID = 5_000_000  # above the highest pid_max


@pytest.fixture
def printed(monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """Collects all that perf prints for kvtop."""
    output, read = bytearray(), PerfScript.read

    def spy(script: PerfScript, size: int) -> bytes:
        output.extend(data := read(script, size))
        return data

    monkeypatch.setattr(PerfScript, "read", spy)
    return output


@pytest.fixture(scope="module")
def reloads(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    directory = tmp_path_factory.mktemp("reloads")
    libraries = [
        compiled(directory, "reloaded_plugin.c", "-shared", "-fPIC", f"-DWORK={name}", name=name)
        for name in ("first", "later")
    ]
    return [compiled(directory, "reloads.c", "-pthread"), *libraries]


def recorded(directory: Path, options: str, command: list[Path], is_piped: bool = False) -> Path:
    path = directory / "perf.data"
    perf = "perf", "record", "-q", "-N", "--no-bpf-event", *options.split()
    output = subprocess.check_output([*perf, "-o", "-" if is_piped else path, *command])
    if is_piped:
        path.write_bytes(output)
    return path


def plain_text(path: Path) -> Path:
    text = path.with_name("perf.txt")
    text.write_bytes(subprocess.check_output(["perf", "script", "-i", path, *SCRIPT_OPTIONS]))
    return text


def samples_of(path: Path, options: ReadOptions | None = None) -> list[tuple]:
    """Return each sample, with the objects of its stack and the names that perf knows too."""
    samples = []
    table = open_profile(str(path), options, samples.extend).table
    return [
        (
            *sample[:-1],
            [
                (frame.object, "" if frame.kind is FrameKind.UNKNOWN else frame.symbol)
                for frame in table.resolved(sample.stack)
            ],
        )
        for sample in samples
    ]


def frame_lines(text: bytes) -> int:
    return text.count(b"\n\t")


@pytest.mark.parametrize(
    ("options", "is_piped"),
    [
        (CLOCK, False),
        (CLOCK, True),
        ("-e cpu-clock:u -c 250000", False),
        (f"{CLOCK} -e page-faults:u", False),
        pytest.param("-e cpu-clock -e sched:sched_switch", False, marks=needs(TRACEPOINTS)),
    ],
)
def test_reloads_forks_and_renames_are_read_as_perf_prints_them(
    options: str, is_piped: bool, reloads: list[Path], printed: bytearray, tmp_path: Path
) -> None:
    path = recorded(tmp_path, f"-g {options}", reloads, is_piped)
    text = plain_text(path)

    samples = samples_of(path)

    assert samples == samples_of(text)
    leaves = {(comm, stack[-1]) for _, _, _, comm, _, _, stack in samples if stack}
    assert leaves >= {("reloads", ("first", "first")), ("renamed", ("later", "later"))}
    assert frame_lines(printed) < frame_lines(text.read_bytes()) / 2


def test_a_time_range_has_the_same_samples(reloads: list[Path], tmp_path: Path) -> None:
    path, options = recorded(tmp_path, f"-g {CLOCK}", reloads), ReadOptions(start=0.005)

    assert samples_of(path, options) == samples_of(plain_text(path), options)


@pytest.mark.parametrize(
    "options",
    [
        CLOCK,
        f"-g -z {CLOCK}",
        "--call-graph dwarf -e cpu-clock:u -F 499",
        "-g -e {cpu-clock,task-clock}:Su -F 499 --no-inherit",
    ],
)
def test_other_recordings_are_left_to_perf(
    options: str, reloads: list[Path], tmp_path: Path
) -> None:
    path = recorded(tmp_path, options, reloads[:2])

    with path.open("rb") as file, pytest.raises(CannotAbridge), AbridgedFile.of(file):
        pass
    assert samples_of(path) == samples_of(plain_text(path))


def sample(pid: int, tid: int, time: int, *chain: int) -> bytes:
    body = struct.pack(
        f"=QIIQQQ{len(chain)}Q", 0x400100, pid, tid, time, time % 7, len(chain), *chain
    )
    return record(pipe.SAMPLE, body)


def other_record(kind: int, body: bytes, pid: int, tid: int, time: int, misc: int = 2) -> bytes:
    return record(kind, body + struct.pack("=IIQ", pid, tid, time), misc)


def random_records(seed: int) -> Iterator[bytes]:
    """Yield the records of a few processes that keep changing. Some records come rounds late."""
    choose = random.Random(seed)
    addresses = [0x10_0000 + 0x1000 * page for page in range(6)]
    threads = {FIRST_PID: FIRST_PID}  # TID -> PID
    unloaded_modules = list(MODULES)
    late: list[bytes] = []
    for time in range(10**10, 10**10 + 20_000):
        tid, pid = choose.choice(list(threads.items()))
        new_id = FIRST_PID + choose.randrange(6)
        kind = choose.choices(
            ["sample", "mmap", "comm", "fork", "exit", "module", "bpf", "round"],
            [300, 4, 2, 2, 1, 0.5, 1, 9],
        )[0]
        if kind == "sample":
            module = choose.choice(MODULES) + 8
            kernel = choose.choice(
                [[], [CONTEXT_KERNEL, module], [CONTEXT_KERNEL, BPF_PROGRAM + 8, module]]
            )
            user = choose.choices([*addresses, 2**64 - 2], [50] * 6 + [1], k=choose.randrange(6))
            data = sample(pid, tid, time, *kernel, CONTEXT_USER, *user)
            if choose.random() < 0.02:
                late.append(data)
            else:
                yield data
        elif kind == "mmap":
            start, length = choose.choice(addresses), 0x1000 * choose.randrange(1, 3)
            body = struct.pack("=IIQQQ32x", pid, tid, start, length, 0)
            body += f"/nowhere/{time}".encode().ljust(24, b"\0")
            yield other_record(pipe.MMAP2, body, pid, tid, time)
        elif kind == "module" and unloaded_modules:
            body = struct.pack(
                "=iIQQQ16s", -1, 0, unloaded_modules.pop(), 0x1000, 0, b"[m%d]" % time
            )
            yield other_record(pipe.MMAP, body, pid, tid, time, misc=1)
        elif kind == "bpf":
            is_unloaded = choose.randrange(2)
            body = struct.pack("=QIHH16s", BPF_PROGRAM, 0x100, 1, is_unloaded, b"bpf%d" % time)
            yield other_record(pipe.KSYMBOL, body, pid, tid, time, misc=0)
        elif kind == "comm":
            body = struct.pack("=II16s", pid, tid, b"%d" % time)
            is_exec = pid == tid and choose.random() < 0.5
            yield other_record(pipe.COMM, body, pid, tid, time, pipe.MISC_EXEC * is_exec)
        elif kind == "fork" and new_id not in (*threads, *threads.values()):
            threads[new_id] = choose.choice([pid, new_id])
            body = struct.pack("=IIIIQ", threads[new_id], pid, new_id, tid, time)
            yield other_record(pipe.FORK, body, pid, tid, time, 0)
        elif kind == "exit" and len(threads) > 1:
            yield from (*late, ROUND, ROUND)
            late.clear()
            del threads[tid]
            body = struct.pack("=IIIIQ", pid, pid, tid, tid, time)
            yield other_record(pipe.EXIT, body, pid, tid, time, 0)
        elif kind == "round":
            yield ROUND


@pytest.mark.parametrize("seed", range(3))
def test_random_records_are_read_as_perf_prints_them(
    seed: int, printed: bytearray, tmp_path: Path
) -> None:
    path = tmp_path / "perf.data"
    path.write_bytes(perf_data(*random_records(seed)))
    text = plain_text(path)

    assert samples_of(path) == samples_of(text)
    assert frame_lines(printed) < frame_lines(text.read_bytes())


def test_a_thread_name_that_looks_like_a_sample_shifts_no_answer(tmp_path: Path) -> None:
    name = other_record(pipe.COMM, struct.pack("=II16s", 7, 9, b"a 1.1: 1 b:\n\n"), 7, 9, 1, 0)
    in_app, outside = (CONTEXT_USER, 0x400100), (CONTEXT_USER, 0x900000)
    path = tmp_path / "perf.data"
    path.write_bytes(perf_data(name, sample(7, 9, 5, *outside), sample(7, 8, 6, *in_app)))

    assert samples_of(path) == samples_of(plain_text(path))


def test_a_truncated_piped_recording_says_so(reloads: list[Path], tmp_path: Path) -> None:
    path = recorded(tmp_path, f"-z -g {CLOCK}", reloads[:2], is_piped=True)
    assert not any("only part" in note for note in open_profile(str(path)).notes)
    path = recorded(tmp_path, f"-g {CLOCK}", reloads[:2], is_piped=True)
    path.write_bytes(path.read_bytes()[:-3])

    assert any("only part" in note for note in open_profile(str(path)).notes)


def test_a_limit_on_the_size_of_files_leaves_the_file_to_perf(tmp_path: Path) -> None:
    (path := tmp_path / "perf.data").write_bytes(perf_data())
    # Without -B, the limit would leave truncated bytecode files behind.
    flame = sys.executable, "-B", "-m", "kvtop", "flame", path, "--format", "folded"

    assert subprocess.check_output(["prlimit", "--fsize=500", *flame]).endswith(b" 3\n")


@pytest.mark.parametrize(
    "damaged",
    [
        sample(7, 8, 4 * 10**9, CONTEXT_USER, 0x400100),
        other_record(pipe.COMM, struct.pack("=II8s", 7, 9, b"other"), 7, 9, 1, 0),
        ROUND,
    ],
    ids=["sample", "comm", "round"],
)
def test_samples_that_a_wrong_size_skips_are_counted(damaged: bytes, tmp_path: Path) -> None:
    skipped = sample(7, 8, 5 * 10**9, CONTEXT_USER, 0x400200) + ROUND
    kind, misc, _ = pipe.HEAD.unpack_from(damaged)
    path = tmp_path / "perf.data"
    path.write_bytes(perf_data(record(kind, damaged[pipe.HEAD.size :] + 2 * skipped, misc)))

    notes = open_profile(str(path)).notes

    assert "the perf.data is damaged, so 2 samples could not be read" in notes


def test_an_address_that_resembles_a_header_is_no_damage() -> None:
    (address,) = struct.unpack("=Q", pipe.HEAD.pack(pipe.SAMPLE, 2, 16))

    assert not samples_hidden_in(sample(7, 8, 1, CONTEXT_USER, address, 0x400100, 0x400200))


def test_a_call_chain_that_is_longer_than_its_record_is_damage(tmp_path: Path) -> None:
    too_long = record(pipe.SAMPLE, struct.pack("=QIIQQQ", 0x400100, 7, 8, 1, 1, 2**40))
    path = tmp_path / "perf.data"
    path.write_bytes(perf_data(too_long))

    with pytest.raises(ProfileError, match="damaged or truncated"):
        open_profile(str(path))


def test_a_file_that_is_cut_in_its_first_sample_has_none(
    reloads: list[Path], tmp_path: Path
) -> None:
    path = recorded(tmp_path, f"-g {CLOCK}", reloads)
    data = path.read_bytes()
    (position,) = struct.unpack_from("=Q", data, 40)  # where the data section begins
    while (head := pipe.HEAD.unpack_from(data, position))[0] != pipe.SAMPLE:
        position += head[2]
    path.write_bytes(data[: position + 3 * pipe.HEAD.size])

    with pytest.raises(ProfileError, match="damaged or truncated"):
        open_profile(str(path))
