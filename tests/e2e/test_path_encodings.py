"""Programs in directories whose names are not ASCII, in locales of several encodings."""

from __future__ import annotations

import gzip
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

import pytest

import kvtop
from tests.collectors.helpers import KVTOP, installed, processes, read_line
from tests.environment import needs_perf, needs_tool

pytestmark = [pytest.mark.live, needs_tool("localedef")]

IN_UTF_8 = "中文一".encode()
"""Its last byte is a euro sign in glibc's GBK, and invalid in Python's."""
IN_GBK = "目录/测试昞".encode("gbk")
"""The first name is valid UTF-8 by chance, and the last byte is a backslash."""
IN_LATIN_1 = "café".encode("latin-1")
C_LIBRARY = """\
void work(void) {
    for (volatile int i = 0; i < 999999; i++) /* the hot line */;
}
"""
C_PROGRAM = """\
#include <time.h>
void work(void);
int main(void) { while (clock() < CLOCKS_PER_SEC) work(); }
"""
PYTHON_PROGRAM = """\
import time
def work():
    while time.process_time() < 1.5: sum(range(999))  # the hot line
work()
"""


def environment_for(encoding: str, directory: Path) -> dict[str, str]:
    """Return the environment with a new locale. Only the name of its encoding is defined."""
    if encoding == "UTF-8":
        return os.environ | {"LC_ALL": "C.UTF-8"}
    charmap, source = directory / "charmap", directory / "locale-source"
    ascii_only = "<escape_char> /\nCHARMAP\n<U0000>..<U007F> /x00\nEND CHARMAP\n"
    charmap.write_text(f"<code_set_name> {encoding}\n{ascii_only}")
    source.write_text("LC_CTYPE\nEND LC_CTYPE\n")
    # It exits with 1, because the other categories are missing.
    localedef = "localedef", "-c", "-f", str(charmap), "-i", str(source), f"{directory}/legacy"
    subprocess.run(localedef, capture_output=True)
    environment = os.environ | {"LOCPATH": str(directory), "LC_ALL": "legacy"}
    assert output_of(["locale", "charmap"], environment).decode().strip() == encoding
    return environment


def output_of(command: Sequence[str | Path], environment: dict[str, str]) -> bytes:
    result = subprocess.run(
        command, env=environment, stdin=subprocess.DEVNULL, capture_output=True, timeout=120
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def new_directory(parent: Path, name: bytes) -> Path:
    directory = parent / os.fsdecode(name)
    directory.mkdir(parents=True)
    return directory


def build_program(directory: Path) -> Path:
    (directory / "app.c").write_text(C_PROGRAM)
    (directory / "work.c").write_text(C_LIBRARY)
    for arguments in "-shared -fPIC work.c -o libw.so", "app.c libw.so -Wl,-rpath,$ORIGIN -o app":
        subprocess.run(["gcc", "-g", *arguments.split()], cwd=directory, check=True)
    return directory / "app"


def record(command: Sequence[str | Path], recording: Path, environment: dict[str, str]) -> bytes:
    return output_of([*KVTOP, "--once", "--json", "-o", recording, "--", *command], environment)


@pytest.mark.slow
@needs_perf
@needs_tool("gcc")
@pytest.mark.parametrize(
    ("encoding", "name", "shown"),
    [
        ("ISO-8859-1", IN_UTF_8, "中文一"),
        ("GBK", IN_GBK, r"Ŀ¼/\\udcb2\\udce2\\udccaԕ\\"),
        ("GBK", IN_UTF_8, "中文一"),
        ("UTF-8", IN_LATIN_1, r"caf\\udce9"),
    ],
    ids=["utf-8 in latin-1", "gbk", "utf-8 in gbk", "latin-1 in utf-8"],
)
def test_a_compiled_function_has_its_name_and_source_in_a_replay_in_another_locale(
    tmp_path: Path, encoding: str, name: bytes, shown: str
) -> None:
    directory = new_directory(tmp_path, name)
    recording = directory / "run.kvtop"

    report = record([build_program(directory)], recording, environment_for(encoding, tmp_path))

    replay = output_of([*KVTOP, recording, "--function", "work"], os.environ | {"LC_ALL": "C"})
    assert b"work.c:2" in replay
    assert b"the hot line" in replay
    assert f"/{shown}/work.c".encode() in gzip.decompress(recording.read_bytes())
    assert json.loads(report.decode())


@needs_perf
@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--no-bpf",)], ids=["default", "without bpf"])
@pytest.mark.parametrize("name", [IN_UTF_8, IN_GBK], ids=["utf-8", "gbk"])
def test_a_python_function_has_its_source_if_only_the_target_has_a_legacy_locale(
    tmp_path: Path, name: bytes, options: Sequence[str]
) -> None:
    script, recording = new_directory(tmp_path, name) / "app.py", tmp_path / "run.kvtop"
    script.write_text(PYTHON_PROGRAM)
    environment_for("ISO-8859-1", tmp_path)
    command = "env", f"LOCPATH={tmp_path}", "LC_ALL=legacy", sys.executable, "-S", str(script)
    utf_8 = environment_for("UTF-8", tmp_path)

    output_of([*KVTOP, "--once", *options, "-o", recording, "--", *command], utf_8)

    assert b"the hot line" in output_of([*KVTOP, recording, "--function", "work"], utf_8)


@needs_perf
@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--no-bpf",)], ids=["default", "without bpf"])
def test_a_python_file_keeps_its_name_if_the_target_has_an_ascii_locale(
    tmp_path: Path, options: Sequence[str]
) -> None:
    script, recording = tmp_path / "订单.py", tmp_path / "run.kvtop"
    script.write_text(PYTHON_PROGRAM)
    command = "env", "LC_ALL=POSIX", "PYTHONUTF8=0", sys.executable, "-S", str(script)
    utf_8 = environment_for("UTF-8", tmp_path)

    output_of([*KVTOP, "--once", *options, "-o", recording, "--", *command], utf_8)

    assert "订单.py:3".encode() in output_of([*KVTOP, recording, "--function", "work"], utf_8)


def test_a_dump_shows_the_source_of_a_script_whose_path_is_not_utf_8(tmp_path: Path) -> None:
    script = new_directory(tmp_path, IN_GBK) / "app.py"
    script.write_text("print(flush=True); input()  # the only line\n")

    with processes([sys.executable, str(script)]) as (process,):
        read_line(process)
        dump = output_of([*KVTOP, "dump", str(process.pid)], environment_for("UTF-8", tmp_path))

    assert b"the only line" in dump


def test_a_flamegraph_of_a_file_in_a_gbk_directory_has_its_names(tmp_path: Path) -> None:
    folded = new_directory(tmp_path, IN_GBK) / "stacks.folded"
    folded.write_bytes("main;测试 5\n".encode())

    svg = output_of([*KVTOP, "flame", folded, "-o", "-"], environment_for("GBK", tmp_path))

    assert "测试" in "".join(ElementTree.fromstring(svg).itertext())


def test_a_message_is_printed_in_the_encoding_of_the_locale(tmp_path: Path) -> None:
    missing = tmp_path / "目录" / "run.kvtop"

    result = subprocess.run(
        [*KVTOP, "flame", missing], env=environment_for("GBK", tmp_path), capture_output=True
    )

    assert str(missing).encode("gbk") in result.stderr


@needs_perf
def test_a_command_gets_its_arguments_and_its_environment_unchanged(tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    script = 'printf "%s|%s" "$1" "$PYTHONUTF8$PYTHONPATH" > "$0"'
    environment = environment_for("GBK", tmp_path) | {"PYTHONUTF8": "", "PYTHONPATH": ""}
    command = "sh", "-c", script, str(saved), os.fsdecode(IN_UTF_8 + IN_GBK)

    output_of([*KVTOP, "--once", "--", *command], environment)

    assert saved.read_bytes() == IN_UTF_8 + IN_GBK + b"|"


def test_a_program_of_the_store_stays_that_program_in_a_legacy_locale(tmp_path: Path) -> None:
    usage = output_of([installed("raft_server"), "--help"], environment_for("GBK", tmp_path))

    assert usage.startswith(b"usage: raft_server")


def test_an_editable_installation_starts_from_a_directory_that_is_not_ascii(tmp_path: Path) -> None:
    checkout = new_directory(tmp_path, IN_UTF_8)
    (checkout / "kvtop").symlink_to(Path(kvtop.__file__).parent)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (site_packages,) = tmp_path.glob("venv/lib/*/site-packages")
    dependencies = [path for path in sys.path if path.endswith("-packages")]
    (site_packages / "kvtop.pth").write_bytes(
        os.fsencode("\n".join([str(checkout), *dependencies]))
    )
    environment = environment_for("ISO-8859-1", tmp_path) | {"PYTHONPATH": ""}

    version = output_of([tmp_path / "venv/bin/python", "-Pm", "kvtop", "--version"], environment)

    assert kvtop.__version__.encode() in version


def test_a_profile_with_accents_is_read_in_an_ascii_locale(tmp_path: Path) -> None:
    (profile := tmp_path / "a.folded").write_text("main;café 2\n")
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}

    output_of([*KVTOP, "flame", profile, "-o", tmp_path / "a.svg"], os.environ | ascii_only)

    assert "café" in (tmp_path / "a.svg").read_text()
