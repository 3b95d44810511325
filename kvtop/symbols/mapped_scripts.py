"""Loads and caches the source maps of the scripts that processes run.

A script and its map are read through the gateway, with the permissions of the process that named
the script. A map on another host is never fetched.
"""

from __future__ import annotations

import base64
import os
import posixpath
import re
import threading
import time
from collections.abc import Set
from functools import partial
from hashlib import sha256
from io import FileIO
from urllib.parse import unquote
from weakref import WeakValueDictionary

from kvtop.linux import gateway
from kvtop.linux.procfs import process_exists
from kvtop.symbols.script_lines import URL_COMMENT
from kvtop.symbols.source_maps import ScriptFunction, SourceMap, SourceMapError
from kvtop.util.token_bucket import TokenBucket

MAX_FILE_BYTES = 64 << 20
"""The size limit for a script or source map. Processing a string of this size blocks all other
threads for half a second."""
_MAX_TOTAL_BYTES = 256 << 20
_MAX_SCRIPTS = 20_000
_MAX_URL_LENGTH = 4096  # PATH_MAX
_BURST_SECONDS = 20.0
_SHARE_OF_TIME = 0.05
"""Fraction of wall-clock time that may be spent loading source maps, after an initial burst.
Without this limit, a target could delay samples by referring to ever more scripts.
"""

_URL = re.compile(rb"([^\s'\"`]++)\s*+(?:\Z|//)")
"""Matches the URL after ``sourceMappingURL=``, if nothing but a comment follows. Otherwise the URL
is probably inside a string literal, as in a compiler's own code."""
_DATA_SCHEME = re.compile(r"(?<![a-z])data:", re.IGNORECASE)
_IGNORED_IN_URLS = re.compile(r"[\t\n\r]")
_SCHEME = re.compile(r"[a-zA-Z][\w+.-]*:")
_FILE_SCHEME = "file://"
_PACKAGES = "/node_modules/"


Script = tuple[int, str]
"""A PID and the path of a script that it runs."""


class MappedScripts:
    """A cache of each script's source map. Only `load` blocks.

    Whether a script has a map is decided only once, so that function names stay stable.
    """

    def __init__(self) -> None:
        self._by_script: dict[Script, SourceMap | None] = {}
        self._by_content: WeakValueDictionary[tuple[object, ...], SourceMap] = WeakValueDictionary()
        """The loaded maps, keyed by paths and content hashes, so that a server's workers share one
        copy. Computing the key requires reading the files, so sharing does not bypass permissions.
        """
        self._readers: dict[Script, gateway.TargetContext] = {}
        """The credentials with which each script's map was read, so that another user's process
        that reuses the PID cannot get the embedded sources.
        """
        self._loading_budget = TokenBucket(_SHARE_OF_TIME, _BURST_SECONDS)
        self._loading = threading.Lock()

    def is_decided(self, script: Script) -> bool:
        """Return whether a script's source map, or its lack of one, is already cached."""
        return script in self._by_script

    def load(self, script: Script) -> None:
        """Find and load a script's source map. This blocks, so call it from a thread."""
        with self._loading:
            if not self.is_decided(script):
                self._decide(script, self._load_if_affordable(script))

    def original(self, pid: int, function: ScriptFunction) -> ScriptFunction:
        """Return a function's name and position in its original source, if they are known.

        Otherwise return the function unchanged. Calling this before `load` disables the script's
        source map for good, so that names stay stable.
        """
        source_map = self._decide((pid, function.file), None)
        return function if source_map is None else source_map.original(function)

    def content(
        self, pid: int, path: str, others: Set[gateway.TargetContext] = frozenset()
    ) -> str | None:
        """Return the text of a source file that is embedded in a process's source maps.

        ``others`` are the security contexts that must also be allowed to see the file. Return None
        unless each of them has read a source map with the same text.
        """
        context = gateway.context_of(pid)
        maps = [
            (script[0], self._readers.get(script), source_map)
            for script, source_map in self._by_script.copy().items()
            if source_map is not None
        ]
        own = (
            source_map.content(path)
            for by, reader, source_map in maps
            if (by, reader) == (pid, context)
        )
        content = next(filter(None, own), None)
        maps_of_others = {
            (reader, source_map) for _, reader, source_map in maps if reader in others
        }
        have_read = {
            reader for reader, source_map in maps_of_others if source_map.content(path) == content
        }
        return content if others <= have_read else None

    def _decide(self, script: Script, source_map: SourceMap | None) -> SourceMap | None:
        if len(self._by_script) >= _MAX_SCRIPTS:
            return self._by_script.get(script)
        return self._by_script.setdefault(script, source_map)

    def _load_if_affordable(self, script: Script) -> SourceMap | None:
        started_at = time.monotonic()
        if not self._loading_budget.has_tokens(started_at):
            return None
        try:
            if self._is_full():
                self._forget_ended_processes()
            reader = gateway.context_of(script[0])
            source_map = self._load(*script)
            if source_map is not None and len(self._readers) < _MAX_SCRIPTS:
                self._readers[script] = reader
            return source_map
        except OSError, ValueError, SourceMapError:
            return None
        finally:
            self._loading_budget.charge(time.monotonic() - started_at, started_at)

    def _is_full(self) -> bool:
        used_bytes = sum(source_map.size for source_map in self._by_content.values())
        return used_bytes > _MAX_TOTAL_BYTES or len(self._by_script) >= _MAX_SCRIPTS

    def _forget_ended_processes(self) -> None:
        scripts = list(self._by_script)
        running = set(filter(process_exists, {pid for pid, _ in scripts}))
        for script in scripts:
            if script[0] not in running:
                del self._by_script[script]
                self._readers.pop(script, None)

    def _load(self, pid: int, path: str) -> SourceMap | None:
        if not path.startswith("/"):
            return None
        script, comment, rest = _read(pid, path).rpartition(URL_COMMENT.encode())
        url = _URL.match(rest) if comment else None
        if url is None:
            return None
        map_path, data = _read_map(pid, path, url[1])
        key = path, map_path, sha256(script).digest(), sha256(data).digest()
        if (known := self._by_content.get(key)) is not None:
            return known
        if self._is_full():
            return None
        resolve = partial(_source_path, path, map_path)
        source_map = SourceMap(script.decode("utf-8-sig", "replace"), data, resolve)
        self._by_content[key] = source_map
        return source_map


MAPPED_SCRIPTS = MappedScripts()
"""The global cache of source maps, for the profiled processes and the servers that they call."""


def _read(pid: int, path: str) -> bytes:
    with FileIO(gateway.open_file(pid, path, MAX_FILE_BYTES)) as file:
        size = os.fstat(file.fileno()).st_size
        if size > MAX_FILE_BYTES:
            raise SourceMapError("it is too large")
        return file.read(size)


def _read_map(pid: int, script: str, url: bytes) -> tuple[str, bytes]:
    """Read a source map, and return (base path for its relative URLs, content)."""
    if url.startswith(b"data:"):
        media_type, _, payload = url.partition(b",")
        if not media_type.endswith(b";base64"):
            raise SourceMapError("it is not in Base64")
        return script, base64.b64decode(payload)
    path = _local_path(script, url[:_MAX_URL_LENGTH].decode())
    if path is None:
        raise SourceMapError("it is not on this machine")
    return path, _read(pid, path)


def _local_path(base: str, url: str) -> str | None:
    """Return the file that a URL in the file ``base`` refers to, or None for another scheme."""
    reference = url.removeprefix(_FILE_SCHEME)
    if _SCHEME.match(reference) or reference.startswith("//"):
        return None
    return posixpath.normpath(posixpath.join(posixpath.dirname(base), unquote(reference)))


def _source_path(script: str, map_path: str, url: str) -> str:
    """Convert the URL of a source file in a source map to a path.

    A non-local URL gets a path under the script's path: for the script ``/srv/main.js``,
    ``webpack://shop/./src/a.ts`` becomes ``/srv/main.js/shop/src/a.ts``. An installed package's
    sources outside any package get such a path too, so that they do not count as application code.
    A ``data:`` URL gives "", because it contains source text, which must not leak through a file
    name.
    """
    # Search the whole URL: "data:" may follow a source root or a bundler's prefix, and normalizing
    # the path could remove it.
    if _DATA_SCHEME.search(_IGNORED_IN_URLS.sub("", unquote(url))):
        return ""
    path = _local_path(map_path, url)
    if path is not None and (_PACKAGES in path or _PACKAGES not in script):
        return path
    return script + posixpath.normpath("/" + (path or url.partition(":")[2]).lstrip("/"))
