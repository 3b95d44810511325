"""Downloads the symbols of stripped objects from the servers in ``DEBUGINFOD_URLS``.

elfutils' ``debuginfod-find`` does the downloading, into the cache that gdb and perf also use.
"""

from __future__ import annotations

import logging
import os
import re
import signal
import subprocess
import threading
from concurrent.futures import Future
from contextlib import suppress
from errno import ENOENT
from functools import cache, partial
from pathlib import Path

from msgspec import Struct

from kvtop.symbols.elf import ElfError, ElfFile, SymbolTable, symbol_table
from kvtop.util.loopback import is_loopback_host
from kvtop.util.process import die_with_parent
from kvtop.util.sanitize import safe_text

_log = logging.getLogger("kvtop.debuginfod")
_download_lock = threading.Lock()
_MAX_FETCHES = 500
"""Maximum number of debug files to download per run. A target can load any number of libraries,
each with a new build ID."""
_PLAIN_SERVER = re.compile(
    r"(?!https:|file:)(?>\w++://)?+(?>[^/@]*+@)*+(?P<host>\[[^]]*+\]|[^/:]*+)", re.IGNORECASE
)
_DEFAULT_LIMITS = {"DEBUGINFOD_MAXSIZE": str(1 << 30), "DEBUGINFOD_MAXTIME": "300"}
"""Default size (bytes) and time (seconds) limits per download. The user's environment overrides
them."""


class DebugFile(Struct, frozen=True):
    """A downloaded debug file and the functions in it."""

    path: Path
    names: SymbolTable


def fetch_names(elf: ElfFile) -> Future[DebugFile | None] | None:
    """Start downloading the debug file of a stripped object.

    Return None if the object has symbols or no build ID, or if the download limit is reached.
    """
    build_id = elf.build_id()
    if not build_id or elf.section(".symtab", ".gnu_debugdata") is not None:
        return None
    if fetch.cache_info().currsize >= _MAX_FETCHES:
        return None
    return fetch(build_id)


def fetched_file(elf: ElfFile) -> Path | None:
    """Return the debug file of a stripped object, if its download has finished."""
    download = fetch_names(elf)
    if download is None or not download.done():
        return None
    debug_file = download.result()
    return None if debug_file is None else debug_file.path


@cache
def fetch(build_id: str) -> Future[DebugFile | None]:
    """Download a debug file in the background, once. The result is None if that fails."""
    future: Future[DebugFile | None] = Future()
    threading.Thread(target=_download, args=(build_id, future), daemon=True).start()
    return future


def _download(build_id: str, future: Future[DebugFile | None]) -> None:
    debug_file = None
    try:
        with _download_lock, suppress(ElfError):
            path = _run_debuginfod_find(build_id)
            names = symbol_table(path)
            debug_file = None if names is None else DebugFile(path, names)
    except OSError as error:
        _warn_once(safe_text(str(error), 200))
    finally:
        future.set_result(debug_file)


@cache
def _warn_once(reason: str) -> None:
    # It is normal that no server has the file.
    if not reason.endswith(os.strerror(ENOENT)):
        _log.warning("cannot download debug symbols: %s", reason)


def usable_urls() -> str:
    """Return DEBUGINFOD_URLS without the servers that would get credentials in plain text."""
    has_headers = bool(os.environ.get("DEBUGINFOD_HEADERS_FILE"))

    def is_safe(url: str) -> bool:
        server = _PLAIN_SERVER.match(url)
        has_credentials = has_headers or "@" in url
        return not has_credentials or server is None or is_loopback_host(server["host"])

    return " ".join(filter(is_safe, os.environ.get("DEBUGINFOD_URLS", "").split()))


def _run_debuginfod_find(build_id: str) -> Path:
    """Return the cached file. Raises OSError if no server has it, or debuginfod-find is missing."""
    result = subprocess.run(
        ["debuginfod-find", "debuginfo", build_id],
        capture_output=True,
        text=True,
        check=False,
        env=_DEFAULT_LIMITS | dict(os.environ) | {"DEBUGINFOD_URLS": usable_urls()},
        preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGKILL),
    )
    if result.returncode:
        raise OSError(result.stderr.strip())
    return Path(result.stdout.strip())
