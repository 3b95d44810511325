"""Finds the same function in two builds, though its name has another version, path or address.

Without this, a comparison would show each such function as gone and as new: ``parse`` in
``/opt/app-1.2/codec.py`` before is ``parse`` in ``/opt/app-1.3/codec.py`` after.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Set
from dataclasses import replace
from functools import partial

from kvtop.profile.frames import UNKNOWN_SYMBOL, Frame, unsymbolized_address
from kvtop.profile.stacks import StackTable


def match_stacks(
    table: StackTable, before: Collection[int], after: Collection[int]
) -> dict[int, int]:
    """Map each stack of both sides to one with the function names of after, without lines."""
    plain: dict[int, Frame] = {}
    sides = []
    for stacks in (before, after):
        frames = {frame for stack in stacks for frame in table.frames(stack)}
        plain |= {frame: replace(table.frame(frame), line=0) for frame in frames}
        sides.append({plain[frame] for frame in frames})
    same = _match_functions(*sides) | _match_nameless(*sides)
    ids = {key: table.intern(same.get(frame, frame)) for key, frame in plain.items()}
    return {
        stack: table.stack_id([ids[frame] for frame in table.frames(stack)])
        for stack in {*before, *after}
    }


def _match_functions(before: Set[Frame], after: Set[Frame]) -> dict[Frame, Frame]:
    """Map functions before to the same ones after.

    Two functions are the same if they have one name and path, and no other function has these. For
    those that are left ever less of the path is compared, and in the end the name alone.
    """
    only_before, only_after = set(before).difference(after), set(after).difference(before)
    matches: dict[Frame, Frame] = {}
    for folders in (None, 3, 2, 1, 0):
        key = partial(_name_and_path, folders=folders)
        old, new = _by_key(only_before, key), _by_key(only_after, key)
        for shared in old.keys() & new.keys():
            if len(old[shared]) == len(new[shared]) == 1:
                matches[old[shared][0]] = new[shared][0]
                only_before.discard(old[shared][0])
                only_after.discard(new[shared][0])
    return matches


def _by_key(
    frames: Iterable[Frame], key: Callable[[Frame], Hashable]
) -> dict[Hashable, list[Frame]]:
    by_key: dict[Hashable, list[Frame]] = {}
    for frame in frames:
        by_key.setdefault(key(frame), []).append(frame)
    return by_key


# What compilers, linkers and virtual machines add to names, and what differs in another build.
_BUILD = re.compile(
    r"::h[0-9a-f]{16}$|(\.(lto_priv|constprop|isra|part|cold|llvm)(\.\d+)*)+$|@@?[\w.]+$"
    r"|(?<=0x)[0-9a-f]+|(?<=\$\$Lambda\$)\d+|(?<=MethodAccessor)\d+"
)
_VERSION = re.compile(r"[-_.]?v?\d[\w.]*")


def _name_and_path(frame: Frame, folders: int | None) -> Hashable:
    """A function's name and the last parts of its path (None: all of it), without versions."""
    path = _VERSION.sub("", frame.file or frame.object).split("/")
    place = path if folders is None else path[-folders:] if folders else ()
    has_name = unsymbolized_address(frame.symbol) is None
    return frame.kind, _BUILD.sub("", frame.symbol) if has_name else frame.symbol, tuple(place)


def _match_nameless(before: Set[Frame], after: Set[Frame]) -> dict[Frame, Frame]:
    """Map all functions of an object that have an address but no name to one "[unknown]" frame.

    Where both sides share an address it is the same build, and they keep their addresses.
    """

    def by_object(frames: Set[Frame]) -> dict[Hashable, list[Frame]]:
        nameless = (frame for frame in frames if unsymbolized_address(frame.symbol) is not None)
        return _by_key(nameless, lambda frame: _VERSION.sub("", frame.object))

    renamed: dict[Frame, Frame] = {}
    old, new = by_object(before), by_object(after)
    for name in old.keys() & new.keys():
        if not {f.symbol for f in old[name]} & {f.symbol for f in new[name]}:
            unknown = replace(new[name][0], symbol=UNKNOWN_SYMBOL)
            renamed |= dict.fromkeys((*old[name], *new[name]), unknown)
    return renamed


def move_stacks(source: StackTable, table: StackTable, stacks: Iterable[int]) -> dict[int, int]:
    """Copy stacks into another table; return their old ids with the new ones."""
    chosen = set(stacks)
    frames = {f: table.intern(source.frame(f)) for s in chosen for f in source.frames(s)}
    return {s: table.stack_id([frames[f] for f in source.frames(s)]) for s in chosen}
