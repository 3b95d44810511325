"""Builds the programs of these tests, and reads their symbols with binutils."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from kvtop.symbols.dwarf.reader import DwarfReader
from kvtop.symbols.objects import CodeAddress

PATIENCE_SECONDS = 120.0


def output(*command: str | Path, stdin: str = "") -> str:
    return subprocess.run(command, input=stdin, check=True, capture_output=True, text=True).stdout


def build(directory: Path, compiler: str) -> Path:
    source = Path(__file__).with_name("shop.rs" if compiler.startswith("rustc") else "shop.cpp")
    subprocess.run([*compiler.split(), source, "-o", "shop"], cwd=directory, check=True)
    return directory / "shop"


def functions_of(program: Path) -> dict[str, range]:
    """Return the addresses of each function, by its mangled name."""
    rows = [line.split() for line in output("nm", "-S", "--defined-only", program).splitlines()]
    return {
        row[3]: range(int(row[0], 16), int(row[0], 16) + int(row[1], 16))
        for row in rows
        if len(row) == 4 and row[2] in "tTwW"
    }


def reader_of(program: Path) -> DwarfReader:
    reader = DwarfReader.open(CodeAddress(os.getpid(), str(program), 0, raw=False))
    assert reader is not None
    return reader
