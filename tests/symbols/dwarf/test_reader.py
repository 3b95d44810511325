"""A helper reads every usual form of DWARF, and says so if it cannot."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from kvtop.linux.running_children import running_children
from kvtop.symbols.dwarf import reader
from kvtop.symbols.dwarf.memory import MIN_SHARE_BYTES, MemoryBudget
from kvtop.symbols.dwarf.reader import DwarfReader
from kvtop.symbols.elf import ElfFile
from kvtop.symbols.objects import CodeAddress
from tests.collectors.helpers import processes, read_line, until
from tests.environment import MOUNTS, needs, needs_tool
from tests.symbols.dwarf.programs import PATIENCE_SECONDS, build, functions_of, output, reader_of

pytestmark = [pytest.mark.live, needs_tool("g++")]

SPLIT_FUNCTION = """
int puts(const char *);
void report(int level) {
    if (__builtin_expect(level < 3, 1)) return;
    puts("a"); puts("b"); puts("c"); puts("d"); puts("e"); puts("f"); puts("g"); puts("h");
}
int main(void) { report(1); report(2); }
"""


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("shop"), "g++ -O2 -g")


@pytest.fixture
def program(original: Path, tmp_path: Path) -> Path:
    return Path(shutil.copy(original, tmp_path))


def finds_inlined_line(dwarf: DwarfReader, program: Path) -> bool:
    dwarf.ask(functions_of(program)["_Z7descendji"])
    dwarf.wait(PATIENCE_SECONDS)
    paths = (
        [(call.symbol, call.line) for call in calls] for calls in dwarf.take_answers().values()
    )
    return [("descend", 23), ("mix<unsigned int>", 18)] in paths


def problem_of(program: Path) -> str:
    with closing(reader_of(program)) as dwarf:
        assert finds_inlined_line(dwarf, program) == (not dwarf.problem)
        return dwarf.problem


@pytest.mark.parametrize("method", ["zlib", "zlib-gnu", "zstd"])
def test_compressed_sections_keep_their_lines(program: Path, method: str) -> None:
    output("objcopy", f"--compress-debug-sections={method}", program)
    assert problem_of(program) == ""


def test_split_dwarf_is_read(tmp_path: Path) -> None:
    assert problem_of(build(tmp_path, "g++ -O2 -g -gsplit-dwarf")) == ""


def test_a_missing_dwo_file_is_reported(tmp_path: Path) -> None:
    program = build(tmp_path, "g++ -O2 -g -gsplit-dwarf")
    next(tmp_path.glob("*.dwo")).unlink()
    assert ".dwo files are missing" in problem_of(program)


@needs(MOUNTS)
@pytest.mark.parametrize(("option", "problem"), [("-gsplit-dwarf", ".dwo files"), ("-gz", "")])
def test_a_program_in_a_container_gets_no_dwo_file_of_the_host(option: str, problem: str) -> None:
    in_container = "unshare", "--mount", "sh", "-c", "echo; exec sleep 600"
    with TemporaryDirectory() as name, processes(in_container) as (target,):
        directory = Path(name)
        program = build(directory, f"g++ -O2 -g {option}")
        output("chmod", "-R", "a+rX", directory)
        read_line(target)
        dwarf = DwarfReader.open(CodeAddress(target.pid, str(program), 0, raw=False))
        assert dwarf is not None

        answers = dwarf.read_once(functions_of(program)["main"], PATIENCE_SECONDS)

    assert any(answers.values()) == (not problem)
    assert problem in dwarf.problem


def test_a_dwz_file_of_another_build_is_not_used(original: Path, program: Path) -> None:
    link = program.with_name("link")
    link.write_bytes(bytes(original) + b"\0" + b"another build ID ...")
    output("objcopy", f"--add-section=.gnu_debugaltlink={link}", program)
    assert "dwz" in problem_of(program)


def test_a_function_that_gcc_has_split_does_not_call_itself(tmp_path: Path) -> None:
    source, program = tmp_path / "split.c", tmp_path / "split"
    source.write_text(SPLIT_FUNCTION)
    output("gcc", "-O2", "-g", source, "-o", program)
    answers = reader_of(program).read_once(functions_of(program)["report"], PATIENCE_SECONDS)
    assert {tuple(call.symbol for call in calls) for calls in answers.values()} == {("report",)}


@pytest.mark.parametrize("name", [".debug_info", ".debug_abbrev", ".debug_line"])
def test_a_damaged_section_is_reported(program: Path, name: str) -> None:
    with closing(ElfFile(program)) as elf, program.open("r+b") as file:
        section = elf.section(name)
        assert section is not None
        file.seek(section.offset)
        file.write(b"\xfe" * section.size)
    assert "damaged" in problem_of(program)


def test_a_missing_libdw_is_reported(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program.with_name("libdw.so.1").write_text("not a library")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(program.parent), prepend=":")
    assert "libdw is missing" in problem_of(program)


def test_a_program_whose_only_unit_has_no_code_is_not_damaged(tmp_path: Path) -> None:
    data, code, program = (tmp_path / name for name in ("data.c", "code.c", "program"))
    data.write_text("int version = 1;")
    code.write_text("int main(void) {}")
    output("gcc", "-g", "-c", data, "-o", data.with_suffix(".o"))
    output("gcc", code, data.with_suffix(".o"), "-o", program)
    dwarf = reader_of(program)
    dwarf.read_once(functions_of(program)["main"], PATIENCE_SECONDS)
    assert dwarf.problem == ""


def test_names_are_limited(program: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "MAX_NAME_BYTES", 10)
    assert "names and paths need over" in problem_of(program)


@pytest.mark.parametrize("method", ["zlib", "zstd"])
def test_a_small_file_cannot_unpack_to_much_memory(program: Path, method: str) -> None:
    zeros = program.with_name("zeros")
    zeros.write_bytes(bytes(3 * MIN_SHARE_BYTES))
    output("objcopy", f"--update-section=.debug_info={zeros}", program)
    output("objcopy", f"--compress-debug-sections={method}", program)
    assert "needs over" in problem_of(program)


def test_a_large_file_gets_the_memory_that_it_needs(program: Path) -> None:
    macros = program.with_name("macros")
    macros.write_bytes(b"".join(os.urandom(1 << 13) + bytes(50 << 13) for _ in range(200)))
    output("objcopy", f"--add-section=.debug_macinfo={macros}", program)
    output("objcopy", "--compress-debug-sections=zstd", program)
    assert problem_of(program) == ""


def test_helpers_take_turns_if_memory_is_short(
    program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "MAX_IDLE_SECONDS", 10 * PATIENCE_SECONDS)
    monkeypatch.setattr(reader, "_memory", MemoryBudget(int(1.5 * MIN_SHARE_BYTES)))
    others = running_children()
    with ExitStack() as stack:
        for _ in range(3):
            assert finds_inlined_line(stack.enter_context(closing(reader_of(program))), program)
            assert len(running_children() - others) == 1


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("import absent", "kvtop could not start"),
        ("helper._debug_info = lambda _: __import__('absent')", "kvtop failed"),
        ("helper._debug_info = lambda _: os.kill(os.getpid(), 9)", "was killed"),
    ],
    ids=["at the start", "later", "killed"],
)
def test_a_file_is_not_blamed_for_a_failure_of_the_helper(
    program: Path, monkeypatch: pytest.MonkeyPatch, fault: str, problem: str
) -> None:
    code = f"import os; from kvtop.symbols.dwarf import helper; {fault}; helper.main()"
    monkeypatch.setattr(reader, "isolated_python_command", lambda _: [sys.executable, "-c", code])
    assert problem in problem_of(program)


async def test_a_helper_that_hangs_is_killed(
    program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    others, dwarf = running_children(), reader_of(program)
    assert finds_inlined_line(dwarf, program)
    [helper] = running_children() - others
    os.kill(helper, signal.SIGSTOP)
    monkeypatch.setattr(reader, "MAX_SECONDS_PER_QUESTION", 0.1)

    assert not finds_inlined_line(dwarf, program)

    assert "did not finish" in dwarf.problem
    await until(lambda: not Path(f"/proc/{helper}").exists())


async def test_an_idle_helper_ends_and_the_next_reads_the_same_file(
    original: Path, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "MAX_IDLE_SECONDS", 0.0)
    others, dwarf = running_children(), reader_of(program)
    assert finds_inlined_line(dwarf, program)
    await until(lambda: running_children() <= others)

    await asyncio.to_thread(program.unlink)  # As a rebuild does.

    assert finds_inlined_line(dwarf, original)


def test_a_file_that_was_overwritten_gives_no_lines(original: Path, program: Path) -> None:
    os.utime(program, (0, 0))
    dwarf = reader_of(program)
    program.write_bytes(original.read_bytes())
    assert not finds_inlined_line(dwarf, program)
    assert "overwritten" in dwarf.problem


def test_the_hottest_address_is_answered_first(program: Path) -> None:
    addresses = functions_of(program)["main"]
    answers = reader_of(program).read_once([*addresses, addresses[-1]], PATIENCE_SECONDS)
    assert next(iter(answers)) == addresses[-1]


def test_more_objects_than_helpers_all_get_lines(
    program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "MAX_IDLE_SECONDS", 10 * PATIENCE_SECONDS)
    with ExitStack() as stack:
        readers = [stack.enter_context(closing(reader_of(program))) for _ in range(20)]
        assert all(finds_inlined_line(dwarf, program) for dwarf in readers)
