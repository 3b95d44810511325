"""Matching of functions between two builds."""

from __future__ import annotations

import pytest

from kvtop.model.profile.frames import Frame, FrameKind, managed_frame
from kvtop.model.profile.matching import match_stacks
from kvtop.model.profile.stacks import StackTable


def native(symbol: str, object_name: str = "") -> Frame:
    return Frame(symbol, object_name, FrameKind.NATIVE)


def python(symbol: str, file: str, line: int = 0) -> Frame:
    return Frame(symbol, file.rpartition("/")[2], FrameKind.MANAGED, file, line)


def matched(before: list[Frame], after: list[Frame]) -> dict[Frame, Frame]:
    """Return the frame that each frame in ``before`` is compared as."""
    table = StackTable()
    sides = [
        [table.stack_id([table.intern(frame)]) for frame in frames] for frames in (before, after)
    ]
    new_ids = match_stacks(table, *sides)
    return {
        frame: table.frame(table.frames(new_ids[stack])[0])
        for frame, stack in zip(before, sides[0], strict=True)
    }


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (native("f", "app-1.2"), native("f", "app-1.3")),
        (native("f", "libssl.so.1.1"), native("f", "libssl.so.3")),
        (native("f", "old-name"), native("f", "new-name")),
        (native("f", "app"), native("f")),
        (native("f::h0123456789abcdef", "x"), native("f::hfedcba9876543210", "x")),
        (native("f.constprop.0", "x"), native("f.isra.3", "x")),
        (native("A$$Lambda$14/0x00aa.run"), native("A$$Lambda$9/0x00ff.run")),
        (python("f", "/srv/releases/1f2e3d/a/core.py"), python("f", "/srv/releases/9/a/core.py")),
        (python("f", "/usr/lib/python3.11/json.py"), python("f", "/usr/lib/python3.12/json.py")),
    ],
)
def test_a_function_is_matched_across_builds(before: Frame, after: Frame) -> None:
    assert matched([before], [after]) == {before: after}


def test_line_numbers_are_ignored() -> None:
    before = [python("f", "/a.py", line) for line in (3, 4)]
    assert set(matched(before, [python("f", "/a.py", 9)]).values()) == {python("f", "/a.py")}


def test_functions_with_one_name_are_told_apart_by_the_end_of_their_path() -> None:
    before = [python("run", f"/v1/{name}/task.py") for name in ("read", "write")]
    after = [python("run", f"/opt/v2/{name}/task.py") for name in ("read", "write")]
    assert matched(before, after) == dict(zip(before, after, strict=True))


def test_ambiguous_functions_are_not_matched() -> None:
    before = [native("init", name) for name in ("liba.so", "libb.so")]
    after = [native("init", name) for name in ("libc.so", "libd.so")]
    assert matched(before, after) == {frame: frame for frame in before}


def test_a_function_on_both_sides_is_not_matched_to_another() -> None:
    removed, kept = native("f", "a"), native("f", "b")
    assert matched([removed, kept], [kept]) == {removed: removed, kept: kept}


def unsymbolized(object_name: str, *addresses: int) -> list[Frame]:
    return [
        Frame(f"[unknown {address:#x}]", object_name, FrameKind.UNKNOWN) for address in addresses
    ]


def test_unsymbolized_functions_of_different_builds_are_merged() -> None:
    before, after = unsymbolized("app-1.2", 16, 17, 18), unsymbolized("app-1.3", 32, 33, 34)
    merged = Frame("[unknown]", "app-1.3", FrameKind.UNKNOWN)
    assert matched(before, after) == dict.fromkeys(before, merged)


def test_unsymbolized_functions_of_the_same_build_keep_their_addresses() -> None:
    before, after = unsymbolized("app-1.2", 16, 17, 18), unsymbolized("app-1.2", 16, 17, 64)
    assert matched(before, after) == {frame: frame for frame in before}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (
            [("run", "/a/site-packages/x/p/q/u.py"), ("run", "/a/site-packages/y/p/q/u.py")],
            [("run", "/b/dist-packages/x/p/q/u.py"), ("run", "/b/dist-packages/y/p/q/u.py")],
        ),
        (
            [("run", "/app/main.af2a9c1b.js"), ("run", "/app/chunk-XK4D2ZQ7.js")],
            [("run", "/app/main.cd77e0f3.js"), ("run", "/app/chunk-PL9W3RTA.js")],
        ),
        ([("parse", "/py310/codec.py")], [("Codec.parse", "/py311/codec.py")]),
    ],
    ids=["install prefix", "content hash", "qualified name"],
)
def test_functions_match_across_installations(
    before: list[tuple[str, str]], after: list[tuple[str, str]]
) -> None:
    table = StackTable()
    old, new = (
        table.stack_id([table.intern(managed_frame(name, file)) for name, file in side])
        for side in (before, after)
    )

    matched = match_stacks(table, [old], [new])

    assert matched[old] == matched[new]
