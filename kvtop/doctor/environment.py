"""Checks of everything but perf: Python's frames, debug information, tools, files, terminal."""

from __future__ import annotations

import asyncio
import locale
import os
import re
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from kvtop.doctor.perf import Check, as_typed, ok, perf_checks
from kvtop.linux.permissions import read_permissions
from kvtop.linux.procfs import read_mappings
from kvtop.linux.subprocesses import output_of
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.util.sanitize import safe_text

_DEBUG_FILES = Path("/usr/lib/debug/.build-id")
_DEBUG_SYMBOLS = "debug symbols"
_DEBUGINFOD = "DEBUGINFOD_URLS=https://debuginfod.elfutils.org"
_NO_DEBUG_SYMBOLS = "internal functions of system libraries have no names, no source lines"
_MIN_FREE_BYTES = 64 << 20
_MIN_COLUMNS, _MIN_LINES = 80, 24


async def environment_checks() -> list[Check]:
    checks = [check_python_frames(sys.version_info[:2], has_perf_jit())]
    checks.append(await _debug_information(os.environ))
    checks += check_tools({name: shutil.which(name) is not None for name in _TOOLS})
    checks.append(check_temporary_files())
    size = shutil.get_terminal_size((0, 0)) if sys.stdout.isatty() else None
    encoding = locale.getpreferredencoding(False)
    checks += check_terminal(os.environ, sys.stdout.isatty(), encoding, size)
    return checks


def has_perf_jit() -> bool:
    built = sysconfig.get_config_var("PY_HAVE_PERF_TRAMPOLINE")
    return sys.version_info >= (3, 13) and bool(built)


def check_python_frames(version: tuple[int, int], jit: bool) -> Check:
    """Check whether the cluster's Python can name its functions for perf (``jit``)."""
    name = f"Python {version[0]}.{version[1]}"
    frames = ok("python", "cluster's frames", f"{name} with -X perf_jit")
    if jit:
        return frames
    why = "was built without perf support" if version >= (3, 13) else "has no -X perf_jit"
    cost = "Python stacks are sampled separately, so they lack native and kernel frames"
    return frames.degraded(f"{name} {why}", cost, "make install PYTHON=python3.13")


async def _debug_information(environ: Mapping[str, str]) -> Check:
    files = (part.file for part in read_mappings(os.getpid()))
    libc = next((file for file in files if re.search(r"/libc[.-]", file)), "")
    build_id = read_object(os.getpid(), libc, ElfFile.build_id) or ""
    if environ.get("DEBUGINFOD_URLS"):
        return await check_debuginfod(build_id)
    return check_debug_information(libc, build_id)


async def check_debuginfod(build_id: str) -> Check:
    check = ok("symbols", _DEBUG_SYMBOLS, "are fetched from the servers in DEBUGINFOD_URLS")
    try:
        code, _, text = await output_of(["debuginfod-find", "debuginfo", build_id], within=20)
    except FileNotFoundError:
        text = "debuginfod-find is not installed"
        return check.degraded(text, _NO_DEBUG_SYMBOLS, install_command("debuginfod"))
    except TimeoutError:
        code, text = 1, "no server in DEBUGINFOD_URLS answers"
    if not code:
        return check
    return check.degraded(safe_text(text.strip(), 120), _NO_DEBUG_SYMBOLS, f"export {_DEBUGINFOD}")


def check_debug_information(libc: str, build_id: str, directory: Path = _DEBUG_FILES) -> Check:
    check = ok("symbols", _DEBUG_SYMBOLS, f"of {Path(libc).name} are installed")
    if build_id and (directory / build_id[:2] / f"{build_id[2:]}.debug").exists():
        return check
    text = f"of {Path(libc).name or 'the C library'} are missing"
    has_client = shutil.which("debuginfod-find") is not None
    install_client = "" if has_client else f"{install_command('debuginfod')} && "
    return check.degraded(text, _NO_DEBUG_SYMBOLS, f"{install_client}export {_DEBUGINFOD}")


# By program: its package, and what kvtop cannot do without it.
_TOOLS = {
    "objdump": ("binutils", "no instructions in the source view"),
    "stdbuf": ("coreutils", "samples come late, in larger portions"),
}


def check_tools(is_installed: Mapping[str, bool]) -> list[Check]:
    checks = []
    for name, (package, cost) in _TOOLS.items():
        check = ok("tools", name, "is installed")
        if not is_installed[name]:
            check = check.degraded("is not installed", cost, install_command(package))
        checks.append(check)
    return checks


def install_command(package: str) -> str:
    apt = shutil.which("apt-get") is not None
    return f"{'sudo apt-get install' if apt else 'install the package'} {package}"


def check_temporary_files() -> Check:
    directory = ""
    try:
        directory = tempfile.gettempdir()
        free = shutil.disk_usage(directory).free
    except OSError as error:
        free, text = 0, error.strerror or str(error)
    else:
        text = f"{free >> 20:,} MiB free in {directory}"
    check = ok("files", "temporary files", text)
    if free >= _MIN_FREE_BYTES and os.access(directory, os.W_OK):
        return check
    if free >= _MIN_FREE_BYTES:
        text = f"{directory} is not writable"
    return check.degraded(
        text,
        cost="the cluster has no place for its logs, Python's functions no names",
        remedy="export TMPDIR=/var/tmp",
    )


def check_terminal(
    environ: Mapping[str, str], tty: bool, encoding: str, size: os.terminal_size | None
) -> list[Check]:
    area, term = "terminal", environ.get("TERM", "")
    screen = ok(area, "screen", "standard output is no terminal: not looked at")
    if tty and term in ("", "dumb"):
        setting = f"TERM is {term or 'not set'}"
        cost = "no screen: --batch and --json only"
        screen = screen.degraded(setting, cost, "export TERM=xterm-256color")
    elif tty:
        screen = _colours(environ, term)
    characters = ok(area, "characters", encoding)
    if "utf" not in encoding.lower():
        characters = characters.degraded(
            f"the locale's encoding is {encoding}",
            cost="frames and curves are drawn with wrong characters",
            remedy="export LC_ALL=C.UTF-8",
        )
    if size is None:
        return [screen, characters]
    room = ok(area, "size", f"{size.columns}x{size.lines}")
    if size.columns < _MIN_COLUMNS or size.lines < _MIN_LINES:
        room = room.degraded(
            room.found,
            cost="panes are hidden; keys 1 to 7 bring them up one by one",
            remedy=f"enlarge it to {_MIN_COLUMNS}x{_MIN_LINES} or more",
        )
    return [screen, characters, room]


def _colours(environ: Mapping[str, str], term: str) -> Check:
    check = ok("terminal", "colours", f"16 million (TERM is {term})")
    if environ.get("COLORTERM", "") in ("truecolor", "24bit") or "direct" in term:
        return check
    if environ.get("NO_COLOR"):
        return replace(check, found="none, as NO_COLOR asks")
    number = "256" if "256" in term else "16"
    return check.degraded(
        f"{number} (TERM is {term})",
        cost="flamegraph colours are approximate",
        remedy="export COLORTERM=truecolor, where the terminal can",
    )


async def all_checks() -> list[Check]:
    rights = read_permissions()
    parts = await asyncio.gather(perf_checks(rights), environment_checks())
    return [as_typed(check, rights) for part in parts for check in part]
