"""Which stacks are computed again when source code arrives."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.stacks.stack_cache import StackCache
from kvtop.model.profile.frames import Frame, managed_frame
from kvtop.model.state.source_text import SourceText
from tests.factories.run import make_state


def test_new_source_recomputes_only_the_stacks_that_lacked_it() -> None:
    state = make_state()
    table = state.table
    first, second = (
        table.stack_id([table.intern(managed_frame("f", path, 1))]) for path in ("/a.py", "/b.py")
    )
    computed: list[str] = []

    def first_line(frames: list[Frame], source_of: Callable[[Frame], str | None]) -> str | None:
        computed.append(frames[0].file)
        return source_of(frames[0])

    cache = StackCache(state, lambda frame: state.sources.line(frame.file, 1), first_line)
    assert not cache.get(first) and not cache.get(second)

    state.sources.add_file("/b.py", SourceText("def f(): pass\n"))

    assert not cache.get(first) and cache.get(second) == "def f(): pass"
    assert computed == ["/a.py", "/b.py", "/b.py"]


def test_a_value_is_kept_for_as_long_as_its_stack() -> None:
    state = make_state()
    table = state.table
    kept, dropped = (table.stack_id([table.intern(managed_frame(name, "/a.py"))]) for name in "fg")
    table.retain(kept)
    cache = StackCache(state, lambda frame: {frame}, lambda frames, source_of: source_of(frames[0]))
    kept_value, dropped_value = weakref.ref(cache.get(kept)), weakref.ref(cache.get(dropped))

    table.compact()
    table.compact()

    assert cache.get(kept) is kept_value()
    assert dropped_value() is None


def test_a_new_locator_does_not_read_the_source_again(monkeypatch: pytest.MonkeyPatch) -> None:
    state, frame = make_state(), managed_frame("save", "/srv/shop.py")
    weights = {state.table.stack_id([state.table.intern(frame)]): 1}
    function_lines = Mock(wraps=state.sources.function_lines)
    monkeypatch.setattr(state.sources, "function_lines", function_lines)

    SourceLocator(state).locate([AppFunction(frame, frame.file, 0)], weights)
    SourceLocator(state).locate([AppFunction(frame, frame.file, 0)], weights)

    assert function_lines.call_count == 1
