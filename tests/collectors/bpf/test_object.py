"""The compiled BPF object is the one that its source gives."""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.bpf.tracer import OBJECT_NAME

REPOSITORY = Path(__file__).parents[3]
OBJECT_PATH = REPOSITORY / "kvtop/collectors/bpf" / OBJECT_NAME
SOURCE_PATHS = OBJECT_PATH.with_suffix(".c"), *sorted(OBJECT_PATH.parent.glob("*.h"))


def origin() -> tuple[str, str]:
    """Return the two lines of the section .kvtop.origin: the source's hash and the compiler."""
    pattern = rb"([0-9a-f]{64})  -\n(.*clang version.*)\n"
    [(digest, compiler)] = re.findall(pattern, OBJECT_PATH.read_bytes())
    return digest.decode(), compiler.decode()


def test_the_object_was_built_from_the_current_source() -> None:
    digest, _ = origin()
    source = b"".join(map(Path.read_bytes, SOURCE_PATHS))

    assert digest == hashlib.sha256(source).hexdigest(), "run make bpf"


def installed_clang() -> str | None:
    if shutil.which("clang") is None:
        return None
    return subprocess.check_output(["clang", "--version"], text=True).splitlines()[0]


@pytest.mark.e2e
def test_the_same_compiler_reproduces_the_object(tmp_path: Path) -> None:
    _, compiler = origin()
    if installed_clang() != compiler:
        pytest.skip("needs the release of clang that built the object")
    if not shutil.which("llvm-objcopy") or not Path("/usr/include/bpf/bpf_helpers.h").exists():
        pytest.skip("needs llvm and libbpf-dev")

    subprocess.run([REPOSITORY / "scripts/build-bpf.sh", tmp_path / "an object"], check=True)

    assert (tmp_path / "an object").read_bytes() == OBJECT_PATH.read_bytes()


def test_the_object_has_no_path_of_the_machine_that_built_it() -> None:
    paths = re.findall(rb"(?<![\w.])(?:/[a-z][\w.-]+){2,}", OBJECT_PATH.read_bytes())

    assert paths == []
