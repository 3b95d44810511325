"""Telling glibc's functions from those of the static program that contains it."""

import os
import subprocess
from pathlib import Path

import pytest

from kvtop.symbols.elf import read_object
from kvtop.symbols.glibc import glibc_functions
from tests.environment import needs_tool, tool

SOURCE = """
#include <regex.h>
#include <unistd.h>
regex_t pattern;
// glibc's regcomp calls a function of the same name.
__attribute__((noipa)) int parse_expression() { return regcomp(&pattern, "a", 0); }
extern "C" __attribute__((noipa)) int nap() { return sleep(1); }
int main() { return parse_expression() + nap(); }
"""


@pytest.mark.live
@needs_tool("g++")
@pytest.mark.parametrize(
    ("linker", "lto"), [("bfd", "-fno-lto"), ("bfd", "-flto"), ("gold", "-flto")]
)
def test_no_function_of_the_program_is_taken_for_glibcs(
    tmp_path: Path, linker: str, lto: str
) -> None:
    tool(f"ld.{linker}").require()
    program = str(tmp_path / "program")
    compiler = "g++", "-O2", "-static", f"-fuse-ld={linker}", lto, "-xc++", "-o", program, "-"
    subprocess.run(compiler, input=SOURCE, text=True, check=True)

    glibc = read_object(os.getpid(), program, glibc_functions)

    assert glibc is not None
    assert glibc.in_program >= {"sleep", "clock_nanosleep", "malloc", "regcomp"}
    assert glibc.in_program.isdisjoint({"main", "nap", "parse_expression"})
