"""Converts Firefox's unprocessed "Gecko" profiles to the tables of the processed format.

Firefox writes them at shutdown, and ``perf script report gecko`` and simpleperf's converter do too.
Their tables have rows instead of columns, and a ``schema`` that names the positions in a row. See
types/gecko-profile.ts at github.com/firefox-devtools/profiler.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

_Json = dict[str, Any]

_NO_RESOURCE = -1
_LIBRARY_SUFFIX = re.compile(r" \(in (?P<library>[^()]*+)\)(?: \+ \d++)?$")
_SCRIPT_SUFFIX = re.compile(r" \((?P<file>[^()]*?)(?::\d++){1,2}\)(?:\[\d++\])?$")


def processed_threads(document: _Json) -> Iterator[_Json]:
    """Yield the threads of a profile in either format, including those of child processes."""
    for thread in document["threads"]:
        yield _convert_thread(thread) if "schema" in thread["samples"] else thread
    for process in document.get("processes", ()):
        yield from processed_threads(process)


def _convert_thread(thread: _Json) -> _Json:
    samples, stacks = thread["samples"], thread["stackTable"]
    locations = [thread["stringTable"][row] for row in _column(thread["frameTable"], "location")]
    # Each frame gets its own function, resource and three strings.
    strings = [part for location in locations for part in _split_location(location)]
    name_rows, file_rows, library_rows = (range(offset, len(strings), 3) for offset in range(3))
    resources = [index if strings[row] else _NO_RESOURCE for index, row in enumerate(library_rows)]
    return {
        "name": thread["name"],
        "pid": thread.get("pid"),
        "tid": thread.get("tid"),
        "samples": {"stack": _column(samples, "stack")},
        "stackTable": {"prefix": _column(stacks, "prefix"), "frame": _column(stacks, "frame")},
        "frameTable": {"func": range(len(locations)), "line": [None] * len(locations)},
        "funcTable": {"name": name_rows, "fileName": file_rows, "resource": resources},
        "resourceTable": {"name": library_rows},
        "stringArray": strings,
    }


def _column(table: _Json, name: str) -> list[Any]:
    """Return one column of a table. Rows may leave out trailing nulls."""
    position = table["schema"][name]
    return [row[position] if position < len(row) else None for row in table["data"]]


def _split_location(location: str) -> tuple[str, str, str]:
    """Return name, file and library of ``read (in libc.so.6)`` or ``draw (app.js:12:3)``."""
    if native := _LIBRARY_SUFFIX.search(location):
        return location[: native.start()], "", native["library"]
    if script := _SCRIPT_SUFFIX.search(location):
        return location[: script.start()], script["file"], ""
    return location, "", ""
