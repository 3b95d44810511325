"""Matches functions between two builds, although their versions, paths or addresses differ.

Without this, a comparison would report ``parse`` in ``/opt/app-1.2/codec.py`` as removed, and
``parse`` in ``/opt/app-1.3/codec.py`` as new.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Set
from functools import partial

from msgspec.structs import replace

from kvtop.model.profile.frames import UNKNOWN_SYMBOL, Frame, FrameKind, unsymbolized_address
from kvtop.model.profile.stacks import StackTable

# The parts of a symbol that compilers, linkers and virtual machines generate anew for each build.
_BUILD_SPECIFIC = re.compile(
    r"::h[0-9a-f]{16}$|(\.(lto_priv|constprop|isra|part|cold|llvm)(?>\.\d+)*+){1,8}$|@@?[\w.]+$"
    r"|(?<=0x)[0-9a-f]+|(?<=\$\$Lambda\$)\d+|(?<=MethodAccessor)\d+|(?<= at line )\d+"
)
_VERSION = re.compile(r"[-_.]?v?\d[\w.]*")
_CONTENT_HASH = re.compile(r"(?<![^/._-])(?=[a-z]*\d)[0-9a-z]{8,}(?=[._-])", re.IGNORECASE)
"""Matches the hash in the file names of bundlers and mypyc: ``main.3f2a9c1b.js``,
``chunk-XK4D2ZQ7.js``."""
_INSTALL_PREFIX = re.compile(r"^.*/(?:site-packages|dist-packages|node_modules)/")
_PATH_COMPONENTS_PER_PASS = (None, 3, 2, 1, 0)
"""How many trailing path components each pass of `_match_functions` compares. None means the whole
path.
"""


def match_stacks(
    table: StackTable, before: Collection[int], after: Collection[int]
) -> dict[int, int]:
    """Map the stack IDs of two profiles to new stacks that can be compared across builds.

    The new stacks use the function names of ``after``, and have no line numbers.
    """
    functions_before = _functions_by_id(table, before)
    functions_after = _functions_by_id(table, after)
    old, new = set(functions_before.values()), set(functions_after.values())
    replacements = _match_functions(old, new) | _merge_unsymbolized(old, new)
    frame_ids = {
        frame_id: table.intern(replacements.get(function, function))
        for frame_id, function in (functions_before | functions_after).items()
    }
    return {
        stack: table.stack_id([frame_ids[frame] for frame in table.frames(stack)])
        for stack in {*before, *after}
    }


def move_stacks(source: StackTable, table: StackTable, stacks: Iterable[int]) -> dict[int, int]:
    """Copy stacks from ``source`` into ``table``. Return the new ID for each old one."""
    table.object_aliases |= source.object_aliases
    table.set_application(table.application | source.application)
    frames_by_stack = {stack: source.frames(stack) for stack in set(stacks)}
    frame_ids = {
        frame: table.intern(source.frame(frame))
        for frames in frames_by_stack.values()
        for frame in frames
    }
    return {
        stack: table.stack_id([frame_ids[frame] for frame in frames])
        for stack, frames in frames_by_stack.items()
    }


def _functions_by_id(table: StackTable, stacks: Iterable[int]) -> dict[int, Frame]:
    frame_ids = {frame for stack in stacks for frame in table.frames(stack)}
    return {frame: replace(table.frame(frame).function, line=0) for frame in frame_ids}


def _match_functions(before: Set[Frame], after: Set[Frame]) -> dict[Frame, Frame]:
    """Map each function found only in ``before`` to its counterpart found only in ``after``.

    Functions are matched by name and file path in several passes, each of which compares less of
    the path. A final pass ignores the class in Python names, because only Python 3.11 and later
    report it. Ambiguous matches are skipped.
    """
    only_before, only_after = set(before).difference(after), set(after).difference(before)
    matches: dict[Frame, Frame] = {}
    keys: list[Callable[[Frame], Hashable]] = [
        partial(_identity, path_components=components) for components in _PATH_COMPONENTS_PER_PASS
    ]
    for key in (*keys, _unqualified_identity):
        old, new = _group_by(only_before, key), _group_by(only_after, key)
        for identity in old.keys() & new.keys():
            if len(old[identity]) == len(new[identity]) == 1:
                (old_function,), (new_function,) = old[identity], new[identity]
                matches[old_function] = new_function
                only_before.discard(old_function)
                only_after.discard(new_function)
    return matches


def _identity(frame: Frame, path_components: int | None) -> Hashable:
    file = _INSTALL_PREFIX.sub("", frame.file or frame.object)
    path = _VERSION.sub("", _CONTENT_HASH.sub("", file)).split("/")
    if path_components is not None:
        path = path[-path_components:] if path_components else []
    symbol = frame.symbol if _is_unsymbolized(frame) else _BUILD_SPECIFIC.sub("", frame.symbol)
    return frame.kind, symbol, tuple(path)


def _unqualified_identity(frame: Frame) -> Hashable:
    if frame.kind is not FrameKind.MANAGED:
        return frame
    return frame.symbol.rpartition(".")[2], frame.object


def _merge_unsymbolized(before: Set[Frame], after: Set[Frame]) -> dict[Frame, Frame]:
    """Map all unsymbolized functions of a rebuilt binary to a single ``[unknown]`` frame.

    Such functions are named by address, and addresses cannot be compared between builds. A binary
    is taken to be rebuilt if ``before`` and ``after`` have none of its addresses in common.
    """
    old, new = _unsymbolized_by_object(before), _unsymbolized_by_object(after)
    replacements: dict[Frame, Frame] = {}
    for name in old.keys() & new.keys():
        old_symbols = {frame.symbol for frame in old[name]}
        if old_symbols.isdisjoint(frame.symbol for frame in new[name]):
            merged = replace(new[name][0], symbol=UNKNOWN_SYMBOL)
            replacements |= dict.fromkeys((*old[name], *new[name]), merged)
    return replacements


def _unsymbolized_by_object(frames: Iterable[Frame]) -> dict[Hashable, list[Frame]]:
    return _group_by(filter(_is_unsymbolized, frames), lambda frame: _VERSION.sub("", frame.object))


def _is_unsymbolized(frame: Frame) -> bool:
    return unsymbolized_address(frame.symbol) is not None


def _group_by(
    frames: Iterable[Frame], key: Callable[[Frame], Hashable]
) -> dict[Hashable, list[Frame]]:
    groups: dict[Hashable, list[Frame]] = {}
    for frame in frames:
        groups.setdefault(key(frame), []).append(frame)
    return groups
