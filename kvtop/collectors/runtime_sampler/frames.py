"""Turns the sampler's locations into frames."""

from __future__ import annotations

from functools import lru_cache

from kvtop.collectors.runtime_sampler.protocol import LocationRow
from kvtop.model.profile.frames import (
    Frame,
    FrameKind,
    frame_without_language,
    javascript_frame,
    managed_frame,
    v8_builtin_frame,
)
from kvtop.model.runtimes import Runtime
from kvtop.symbols.mapped_scripts import MAPPED_SCRIPTS
from kvtop.symbols.source_maps import ScriptFunction

_COMPILED_SUFFIXES = ".ts", ".mts", ".cts", ".tsx", ".jsx"
"""The files that loaders such as ts-node and tsx compile in memory. The script then has the path of
its source, but other lines."""


@lru_cache(maxsize=20_000)
def frame_at(runtime: Runtime, location: LocationRow) -> Frame:
    """Convert a location, whose names are raw text from the target, to a `Frame`."""
    if runtime.language == "javascript":
        return _javascript_frame(location)
    return managed_frame(location.function, location.file, location.line, runtime.language)


def frame_outside_of(runtime: Runtime) -> Frame:
    """Return the placeholder frame for a stack with no frame in the runtime's language."""
    if runtime.event_loop:
        return Frame(runtime.event_loop, runtime.name, FrameKind.NATIVE)
    return frame_without_language(runtime.title, runtime.name)


def _javascript_frame(location: LocationRow) -> Frame:
    """Return a JavaScript frame. Its line is the function's first line, not the sampled line."""
    if not location.file and not location.line:
        return v8_builtin_frame(location.function)
    function = ScriptFunction(location.function, location.file, location.line, location.column)
    if location.column:
        original = MAPPED_SCRIPTS.original(location.pid, function)
        is_compiled_in_memory = original == function and function.file.endswith(_COMPILED_SUFFIXES)
        function = function._replace(line=0) if is_compiled_in_memory else original
    return javascript_frame(function.name, function.file, function.line)
