"""Judges how much a function's name says about its work.

A library passes a call through many layers, which all have the same samples. Only their names tell
the layer that explains the time from those that pass the call on:

    function                     words that count
    DBImpl::Get
    TableCache::Get
    FilterReader::ReadFilter     filter
    BlockFetcher::ReadContents   contents
    RandomAccessFile::Read

`most_specific` picks ``ReadFilter``, because its word occurs most often along the path. This is a
heuristic for choosing which functions to print. It never changes whom the time is charged to.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

from kvtop.model.profile.frames import Frame
from kvtop.model.profile.labels import strip_arguments

_SCOPE_SEPARATOR = re.compile(r"::|[.#]")
_WORD = re.compile(r"[A-Z]{2,}(?![a-z])|[A-Za-z][a-z]+")
_PASSING_WORD = re.compile(
    r"call|invoke|apply|run|exec|execute|do|handler?|process|dispatch|emit|next|serve|start|main"
    r"|loop|gomp|parallel|wrap(per|ped)?|inner|internal|impl|helper|func|operator|a?enter"
    r"|[aw]sgi|app|http|middleware|and|or|to|if|with|for|of|by|from|in|on|may|maybe|try"
)
_BASIC_OPERATIONS = frozenset(("get", "set", "put", "read", "write", "wait"))
"""The operations that every layer of a library has."""
_UPKEEP = re.compile(
    r"snapshot|compact(?!_?(int|size))|checkpoint|backup|vacuum|defrag|rehash|rebalanc|evict|purge",
    re.IGNORECASE,
)


def is_upkeep(function: Frame) -> bool:
    """Return whether a function is named after a store's periodic work, such as a snapshot."""
    return _UPKEEP.search(_scopes(function)[-1]) is not None


def passes_on(function: Frame) -> bool:
    """Return whether a name says only that it calls something else, like ``__call__``."""
    return not _words(_scopes(function)[-1])


def is_generic(function: Frame) -> bool:
    """Return whether a name says nothing without its class, like ``Get`` or ``run``."""
    return not _own_words(function)


def specificity(path: Sequence[Frame]) -> dict[Frame, int]:
    """Score each function of a call path by how well its name sums up the path; 0 if it is generic.

    Each word of the name counts once for every function that has it in its name or class.
    """
    counts = Counter(word for function in path for word in _words(" ".join(_scopes(function)[-2:])))
    # A word in every name is the library's prefix.
    common = {word for word in counts if counts[word] == len(path)}
    return {
        function: sum(counts[word] for word in _own_words(function) - common) for function in path
    }


def most_specific(path: Sequence[Frame]) -> Frame | None:
    """Return the most specific function between the ends of a call path; None if all are generic.

    Of equally specific functions, the one with the shortest name wins.
    """
    scores = specificity(path)
    named = (function for function in path[1:-1] if scores[function])
    return max(named, key=lambda each: (scores[each], -len(_scopes(each)[-1])), default=None)


@lru_cache(maxsize=16384)
def _own_words(function: Frame) -> frozenset[str]:
    return _words(_scopes(function)[-1]) - _BASIC_OPERATIONS


def _scopes(function: Frame) -> list[str]:
    return _SCOPE_SEPARATOR.split(strip_arguments(function.symbol))


def _words(name: str) -> frozenset[str]:
    words = map(str.lower, _WORD.findall(name))
    return frozenset(word for word in words if not _PASSING_WORD.fullmatch(word))
