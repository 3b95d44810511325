"""Functions of two builds: the same under another version, path or address, others not."""

from __future__ import annotations

import pytest

from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.matching import match_stacks
from kvtop.profile.stacks import StackTable


def native(symbol: str, place: str = "") -> Frame:
    return Frame(symbol, place, FrameKind.NATIVE)


def python(symbol: str, file: str, line: int = 0) -> Frame:
    return Frame(symbol, file.rpartition("/")[2], FrameKind.MANAGED, file, line)


def matched(before: list[Frame], after: list[Frame]) -> dict[Frame, Frame]:
    """Each frame before -> the one that it is compared with."""
    table = StackTable()
    sides = [[table.stack_id([table.intern(f)]) for f in frames] for frames in (before, after)]
    same = match_stacks(table, *sides)
    return {
        frame: table.frame(table.frames(same[stack])[0])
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
def test_the_same_function_of_another_build(before: Frame, after: Frame) -> None:
    assert matched([before], [after]) == {before: after}


def test_lines_do_not_part_a_function() -> None:
    one = [python("f", "/a.py", line) for line in (3, 4)]
    assert set(matched(one, [python("f", "/a.py", 9)]).values()) == {python("f", "/a.py")}


def test_the_nearest_place_decides_and_what_is_unclear_stays() -> None:
    one = [python("run", f"/v1/{name}/task.py") for name in ("read", "write")]
    two = [python("run", f"/opt/v2/{name}/task.py") for name in ("read", "write")]
    assert matched(one, two) == dict(zip(one, two, strict=True))
    several = [native("init", name) for name in ("liba.so", "libb.so")]
    others = [native("init", name) for name in ("libc.so", "libd.so")]
    assert matched(several, others) == {frame: frame for frame in several}
    # What is on both sides is no other's counterpart.
    assert matched([native("f", "a"), native("f", "b")], [native("f", "b")]) == {
        native("f", "a"): native("f", "a"),
        native("f", "b"): native("f", "b"),
    }


def test_addresses_tell_functions_apart_only_within_one_build() -> None:
    def nameless(address: int, version: str) -> Frame:
        return Frame(f"[unknown 0x{address:x}]", f"app-{version}", FrameKind.UNKNOWN)

    old, new = ([nameless(at, v) for at in range(n, n + 3)] for n, v in ((16, "1.2"), (32, "1.3")))
    one = Frame("[unknown]", "app-1.3", FrameKind.UNKNOWN)
    assert matched(old, new) == dict.fromkeys(old, one)
    # The same build: what ran on one side alone is no other function.
    rest = [nameless(64, "1.2")]
    assert matched(old, [*old[:2], *rest]) == {frame: frame for frame in old}
