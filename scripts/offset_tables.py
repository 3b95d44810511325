"""What the scripts share that generate tables of struct offsets from C headers.

`evaluate` runs nothing, but reads the compiler's output. That way a cross compiler shows that a row
holds on both x86-64 and AArch64. On Debian, install gcc-aarch64-linux-gnu.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

Row = dict[str, int | tuple[int, ...]]

COMPILERS = "x86_64-linux-gnu-gcc", "aarch64-linux-gnu-gcc"
LINE_WIDTH = 100
MACROS = r"""
#include <stddef.h>
#define NUMBER(name, value) __asm__ volatile("\n.ascii \"value " #name " %c0\"" :: "n"(value))
#define OFFSET(name, type, member) NUMBER(name, offsetof(type, member))
/* All steps with one name make a tuple: the offsets of the pointers that lead to a value. */
#define STEP(name, type, member) NUMBER(name[], offsetof(type, member))
"""


def evaluate(program: str, flags: Sequence[str]) -> Row:
    """Return the values that a C program names with the `MACROS`."""
    first, *others = (_evaluate_with(compiler, program, flags) for compiler in COMPILERS)
    if different := [name for name in first if any(row[name] != first[name] for row in others)]:
        sys.exit(f"These values depend on the processor: {', '.join(different)}")
    return first


def _evaluate_with(compiler: str, program: str, flags: Sequence[str]) -> Row:
    command = [compiler, "-w", *flags, "-S", "-x", "c", "-", "-o", "-"]
    assembly = subprocess.check_output(command, input=MACROS + program, text=True)
    row: Row = {}
    steps: dict[str, list[int]] = {}
    for name, is_step, value in re.findall(r'"value (\w+)(\[\])? (\d+)"', assembly):
        steps.setdefault(name, []).append(int(value))
        row[name] = tuple(steps[name]) if is_step else int(value)
    return row


def update_table(table: Path, header: str, new_rows: Mapping[str, Row]) -> None:
    """Replace the rows of these versions in a module, and keep the others."""
    rows = ast.literal_eval(table.read_text().partition(" = ")[2]) if table.exists() else {}
    rows.update(new_rows)
    versions = sorted(rows, key=lambda name: ([*map(int, re.findall(r"\d+", name))], name))
    body = "".join(_format_row(version, rows[version]) for version in versions)
    table.write_text(header + body + "}\n")


def _format_row(version: str, row: Row) -> str:
    indent = " " * 7
    lines = [indent]
    for name, value in row.items():
        item = f' "{name}": {value},'
        if len(lines[-1]) + len(item) > LINE_WIDTH:
            lines.append(indent)
        lines[-1] += item
    return "\n".join([f'    "{version}": {{', *lines, "    },\n"])
