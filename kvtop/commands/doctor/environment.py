"""Checks of the environment: Python, debug symbols, tools, temporary files and the terminal."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from msgspec.structs import replace

from kvtop.commands.doctor.check import Area, Check, ok
from kvtop.commands.doctor.perf import adapt_fix, perf_checks
from kvtop.commands.doctor.python import check_python_frames
from kvtop.commands.doctor.requests import check_request_tracer
from kvtop.linux.permissions import read_permissions
from kvtop.linux.procfs import read_mappings
from kvtop.linux.subprocesses import output_of
from kvtop.linux.tools import find_tool
from kvtop.symbols.dwarf import libdw
from kvtop.symbols.elf import SYSTEM_DEBUG_FILES, ElfFile, read_object, system_debug_file
from kvtop.util.ascii_fallback import terminal_encoding
from kvtop.util.formatting import size_text
from kvtop.util.sanitize import safe_text

_DEBUG_SYMBOLS = "debug symbols"
_USE_DEBUGINFOD = "export DEBUGINFOD_URLS=https://debuginfod.elfutils.org"
_NO_DEBUG_SYMBOLS = "internal functions of system libraries have no symbols or source lines"
_DEBUGINFOD_TIMEOUT_SECONDS = 20
_MIN_FREE_BYTES = 64 << 20
_MIN_COLUMNS, _MIN_LINES = 80, 24
_TOOLS = {
    "objdump": ("binutils", "no disassembly of compiled functions"),
    "stdbuf": ("coreutils", "samples arrive late, in larger batches"),
}
"""Maps an optional program to its package and the impact of its absence."""


async def all_checks() -> list[Check]:
    """Run every check on this host. Nothing is changed."""
    permissions = read_permissions()
    groups = await asyncio.gather(perf_checks(permissions), _environment_checks())
    return [adapt_fix(check, permissions) for group in groups for check in group]


async def _environment_checks() -> list[Check]:
    is_terminal = sys.stdout.isatty()
    size = shutil.get_terminal_size((0, 0)) if is_terminal else None
    return [
        await asyncio.to_thread(check_request_tracer),
        await asyncio.to_thread(check_python_frames),
        await _check_libc_symbols(),
        check_source_lines(),
        *check_tools({name: find_tool(name) is not None for name in _TOOLS}),
        check_temporary_files(),
        *check_terminal(os.environ, is_terminal, terminal_encoding().upper(), size),
    ]


async def _check_libc_symbols() -> Check:
    """Check libc's debug symbols, as a stand-in for all system libraries."""
    files = (mapping.file for mapping in read_mappings(os.getpid()))
    libc = next((file for file in files if re.search(r"/libc[.-]", file)), "")
    build_id = read_object(os.getpid(), libc, ElfFile.build_id) or ""
    if os.environ.get("DEBUGINFOD_URLS"):
        return await check_debuginfod(build_id)
    return check_debug_information(libc, build_id)


async def check_debuginfod(build_id: str) -> Check:
    """Check that a server in DEBUGINFOD_URLS has the debug file with this build ID."""
    check = ok(Area.SYMBOLS, _DEBUG_SYMBOLS, "fetched from the servers in DEBUGINFOD_URLS")
    command = ["debuginfod-find", "debuginfo", build_id]
    try:
        exit_code, _, stderr = await output_of(command, within=_DEBUGINFOD_TIMEOUT_SECONDS)
    except FileNotFoundError:
        detail = "debuginfod-find is not installed"
        return check.degraded(detail, _NO_DEBUG_SYMBOLS, _install_command("debuginfod"))
    except TimeoutError:
        detail = "no server in DEBUGINFOD_URLS responds"
        return check.degraded(detail, _NO_DEBUG_SYMBOLS, _USE_DEBUGINFOD)
    if exit_code == 0:
        return check
    return check.degraded(safe_text(stderr.strip(), 120), _NO_DEBUG_SYMBOLS, _USE_DEBUGINFOD)


def check_debug_information(
    libc: str, build_id: str, directory: Path = SYSTEM_DEBUG_FILES
) -> Check:
    """Check that the C library's separate debug file is installed."""
    library = Path(libc).name or "the C library"
    check = ok(Area.SYMBOLS, _DEBUG_SYMBOLS, f"installed for {library}")
    if build_id and system_debug_file(build_id, directory).exists():
        return check
    fix = _USE_DEBUGINFOD
    if shutil.which("debuginfod-find") is None:
        fix = f"{_install_command('debuginfod')} && {fix}"
    return check.degraded(f"missing for {library}", _NO_DEBUG_SYMBOLS, fix)


def check_source_lines() -> Check:
    """Check that the library which reads DWARF can be loaded."""
    check = ok(Area.SYMBOLS, "source lines", "libdw is installed")
    try:
        libdw.library()
    except libdw.DwarfError:
        impact = "C, C++ and Rust have neither source lines nor inlined functions"
        package = "libdw1" if shutil.which("apt-get") else "elfutils"
        return check.degraded("libdw is not installed", impact, _install_command(package))
    return check


def check_tools(is_installed: Mapping[str, bool]) -> list[Check]:
    """Return a check for each optional program."""
    checks = []
    for name, (package, impact) in _TOOLS.items():
        check = ok(Area.TOOLS, name, "installed")
        if not is_installed[name]:
            check = check.degraded("not installed", impact, _install_command(package))
        checks.append(check)
    return checks


def _install_command(package: str) -> str:
    if shutil.which("apt-get"):
        return f"sudo apt-get install {package}"
    return f"install the package {package}"


def check_temporary_files() -> Check:
    """Check that the temporary directory is writable and has free space."""
    check = ok(Area.FILES, "temporary files", "")
    impact = "no space for the cluster's logs or for Python's symbol files"
    fix = "export TMPDIR=/var/tmp"
    try:
        directory = tempfile.gettempdir()
        free_bytes = shutil.disk_usage(directory).free
    except OSError as error:
        return check.degraded(error.strerror or str(error), impact, fix)
    detail = f"{size_text(free_bytes)} free in {directory}"
    if free_bytes < _MIN_FREE_BYTES:
        return check.degraded(detail, impact, fix)
    if not os.access(directory, os.W_OK):
        return check.degraded(f"{directory} is not writable", impact, fix)
    return replace(check, detail=detail)


def check_terminal(
    environ: Mapping[str, str], is_terminal: bool, encoding: str, size: os.terminal_size | None
) -> list[Check]:
    """Check the terminal's type, colors, encoding and, if it is known, size."""
    checks = [_check_terminal_type(environ, is_terminal), _check_encoding(encoding)]
    if size is not None:
        checks.append(_check_size(size))
    return checks


def _check_terminal_type(environ: Mapping[str, str], is_terminal: bool) -> Check:
    check = ok(Area.TERMINAL, "type", "not checked: standard output is not a terminal")
    if not is_terminal:
        return check
    term = environ.get("TERM", "")
    if term in ("", "dumb"):
        return check.degraded(
            f"TERM is {term or 'not set'}",
            impact="no interactive UI: only --once, --batch and --json work",
            fix="export TERM=xterm-256color",
        )
    return _check_colors(environ, term)


def _check_colors(environ: Mapping[str, str], term: str) -> Check:
    check = ok(Area.TERMINAL, "colors", f"true color (TERM is {term})")
    if environ.get("COLORTERM") in ("truecolor", "24bit") or "direct" in term:
        return check
    if environ.get("NO_COLOR"):
        return replace(check, detail="disabled by NO_COLOR")
    colors = 256 if "256" in term else 16
    return check.degraded(
        f"{colors} (TERM is {term})",
        impact="flamegraph colors are approximate",
        fix="export COLORTERM=truecolor  # if your terminal supports it",
    )


def _check_encoding(encoding: str) -> Check:
    check = ok(Area.TERMINAL, "encoding", encoding)
    if "utf" in encoding.lower():
        return check
    return check.degraded(
        f"the locale's encoding is {encoding}",
        impact="borders and charts fall back to ASCII",
        fix="export LC_ALL=C.UTF-8",
    )


def _check_size(size: os.terminal_size) -> Check:
    check = ok(Area.TERMINAL, "size", f"{size.columns}x{size.lines}")
    if size.columns >= _MIN_COLUMNS and size.lines >= _MIN_LINES:
        return check
    return check.degraded(
        check.detail,
        impact="some panes are hidden",
        fix=f"enlarge the terminal to at least {_MIN_COLUMNS}x{_MIN_LINES}",
    )
