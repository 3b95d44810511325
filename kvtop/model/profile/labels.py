"""Shortens C, C++, Rust, Go and Python function names to fit a given width.

``formats/svg/flamegraph.js`` implements the same rules for the browser.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache

_RUST_HASH = re.compile(r"::h[0-9a-f]{16}$")
# The compiler's `.constprop.0`, the linker's `@@GLIBC_2.34` and Cython's ` [cdef]`.
_SUFFIX = re.compile(
    r"(\.(cold|isra|part|constprop|lto_priv|llvm)(\.\d+)?|@@?[\w.]++"
    r"|\s?\[clone [^\]]*+\]|\s\[(?!clone )[^\]]*+\]){1,8}$"
)
VERSION_NAMESPACE = r"(?<=::)(__cxx11|__1|_V2|lts_\d+|\w*_v\d+_\d[\d_]*)::"
"""A regex for a C++ library's versioned inline namespace, such as ``__cxx11::``."""
_CXX_NOISE = re.compile(rf"\(anonymous namespace\)::|\[abi:\w+\]|{VERSION_NAMESPACE}")
_QUALIFIERS = re.compile(r"(\s(const|volatile|noexcept|&&?)){1,4}$")
# The brackets in `operator()` and `operator<` do not enclose anything, so an operator's name is one
# token. Every other character is a token by itself.
_TOKEN = re.compile(
    r"\boperator(?:\(\)|\[\]|\s(?:new|delete)(?:\[\])?|\s?(?:->\*?|<=>|<<=?|>>=?|[<>]=?|[^\w\s()<>\[\]{}]+))"
    r"(?:\s(?=<))?|."
)
# Prefixes added by the kernel, glibc and Cython, and leading underscores.
_PREFIX = re.compile(r"^(__(x64|ia32|arm64)_(?=sys_)|__GI_+|__Pyx_(?=Py)|_+(?!.*__$))")
# `{closure#0}`, Go's `func1`, `abi0` and `v3`, `run` and `py` mean nothing without what precedes.
_ANONYMOUS_PART = re.compile(
    r"[<.:]|\{(?!\w+:\d)|(func|abi|v)?\d+(\W|$)"
    r"|(run|call|apply|(_M_)?invoke|execute|poll|py|operator\(\))$"
)
_ESCAPE = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4})")
"""An escaped character. Its backslash does not end a namespace, as one of PHP does."""
_RUST_IMPL = re.compile(r"(?<![\w:])[\w:]*<impl (?:[\w:]+ for )?([^<> ]+)>")
_RUST_TYPE = re.compile(r"^<&?(?:mut )?([\w:]+)(?: as [^<>]+)?>(?=::)")
"""Captures the type in ``<shop::Cart as core::fmt::Debug>::fmt``, which is more informative than
the trait."""
_METHOD = re.compile(r"(?P<class>[A-Z][\w$]*)(?P<rest>(?:\.|::|#)[\w$?!=]+)")
_SHARED_OBJECT_SUFFIX = re.compile(r"(\.(abi3|cpython-\w)[\w-]*+)?\.so(\.\d+)*$")
_PERF_MAP = re.compile(r"perf-\d+\.map")
_KERNEL_NAMES = {"[kernel.kallsyms]": "[kernel]", "[guest.kernel.kallsyms]": "[guest kernel]"}
_CLOSING_BRACKETS = {"<": ">", "(": ")", "{": "}", "[": "]"}
_CALL_BRACKETS = "("
_CALL_AND_TEMPLATE_BRACKETS = "(<"

_MIN_WIDTH = 2  # one letter and an ellipsis
_MIN_WIDTH_FOR_BOTH_ENDS = 14
_MIN_LETTERS_OF_CLASS = 5
_MIN_TOKENS_IF_TRUNCATED = 200
"""The fewest tokens in a symbol name that the profiler may have truncated. In such a name, an
unclosed bracket is taken to extend to the end.
"""


def is_perf_map(raw: str) -> bool:
    """Return whether an object name is that of a JIT's ``perf-PID.map`` file."""
    return _PERF_MAP.fullmatch(raw) is not None


@lru_cache(maxsize=1024)
def object_name(raw: str) -> str:
    """Drop the version and platform from the file name of a shared object.

    ``libpython3.13.so.1.0`` becomes ``libpython3.13``, and ``loop.cpython-313-x86_64-linux-gnu.so``
    becomes ``loop``. A perf map becomes "JIT-compiled code", and the kernel ``[kernel]``.
    """
    if is_perf_map(raw):
        return "JIT-compiled code"
    return _KERNEL_NAMES.get(raw) or _SHARED_OBJECT_SUFFIX.sub("", raw) or raw


@lru_cache(maxsize=16384)
def shorten(symbol: str, width: int) -> str:
    """Shorten a symbol to at most ``width`` characters. Return '' if not even two fit.

    Parts are dropped in this order until the name fits:

    1. call arguments, and compiler and linker suffixes: ``std::map<int, X>::find``
    2. template arguments: ``std::map::find``
    3. the directories of an import path from the left: ``…/etcd/mvcc.New``, ``mvcc.New``
    4. namespaces from the left, the end of the class, and the class: ``map::find``, ``find``
    5. prefixes such as ``__x64_``
    6. the middle or the end of the name
    """
    if len(symbol) <= width:
        return symbol
    if width < _MIN_WIDTH:
        return ""
    name = symbol
    for name in _ever_shorter_names(symbol, width):
        if len(name) <= width:
            return name
    name = _PREFIX.sub("", name) or name
    if len(name) <= width:
        return name
    if width < _MIN_WIDTH_FOR_BOTH_ENDS:
        return name[: width - 1] + "…"
    head_length = width // 2
    tail_length = width - head_length - 1
    return f"{name[:head_length]}…{name[-tail_length:]}"


@lru_cache(maxsize=16384)
def strip_arguments(symbol: str) -> str:
    """Drop a symbol's call and template arguments, return type and suffixes. Never returns ''."""
    return _simplify(symbol, _CALL_AND_TEMPLATE_BRACKETS)


def _ever_shorter_names(symbol: str, width: int) -> Iterator[str]:
    if symbol.startswith("[unknown 0x"):
        yield symbol[len("[unknown ") : -1]
        return
    yield _simplify(symbol, _CALL_BRACKETS)
    name = strip_arguments(symbol)
    yield name
    name = name.replace(".<locals>", "").replace(" at line ", ":")
    name = _RUST_TYPE.sub(r"\1", _RUST_IMPL.sub(r"\1", name))
    yield name
    scoped, tokens = name, list(_top_level_tokens(name))
    end_of_path = max((index for index, token in tokens if token == "/"), default=0)
    for index, token in tokens:
        if index < end_of_path:
            # Without the ellipsis, the rest would look like another package's path.
            if token == "/":
                yield f"…{name[index:]}"
            continue
        if token == "@":  # The dots in a symbol version do not separate scopes.
            return
        ends_scope = token in "./\\#" or name.startswith("::", index - 1)
        tail = name[index + 1 :]
        if (
            ends_scope
            and tail
            and not _ESCAPE.match(name, index)
            and not _ANONYMOUS_PART.match(tail)
        ):
            if method := _METHOD.fullmatch(scoped):
                letters = width - len(method["rest"]) - 1
                if letters >= _MIN_LETTERS_OF_CLASS:
                    yield f"{method['class'][:letters]}…{method['rest']}"
            yield (scoped := tail)


def _simplify(symbol: str, brackets: str) -> str:
    name = _SUFFIX.sub("", _RUST_HASH.sub("", _CXX_NOISE.sub("", symbol)))
    bare = _QUALIFIERS.sub("", _drop_argument_lists(name, brackets))
    if bare != name and brackets == _CALL_AND_TEMPLATE_BRACKETS:
        # A template's name starts with its return type: `void f<int>(int)`.
        spaces = [index for index, token in _top_level_tokens(bare) if token == " "]
        if spaces:
            bare = bare[spaces[-1] + 1 :]
    return bare.strip() or symbol


def _drop_argument_lists(name: str, brackets: str) -> str:
    """Drop the bracketed groups that directly follow an identifier, as in ``find(int)``.

    Other groups, such as those in ``<module>``, ``.(*T)`` and ``<T as U>``, are kept.
    """
    tokens = [match[0].rstrip() or " " for match in _TOKEN.finditer(name)]
    ends = _ends_of_groups(tokens)
    end_if_unclosed = len(tokens) if len(tokens) >= _MIN_TOKENS_IF_TRUNCATED else None
    kept = []
    index = 0
    while index < len(tokens):
        end = None
        if index > 0 and tokens[index] in brackets and _ends_identifier(tokens[index - 1]):
            end = ends.get(index, end_if_unclosed)
        if end is None:
            kept.append(tokens[index])
            index += 1
        else:
            index = end
    return "".join(kept)


def _ends_identifier(token: str) -> bool:
    is_operator = len(token) > 1
    return is_operator or token.isalnum() or token in "_~>"


def _ends_of_groups(tokens: list[str]) -> dict[int, int]:
    unclosed: dict[str, list[int]] = {closing: [] for closing in _CLOSING_BRACKETS.values()}
    ends = {}
    for index, token in enumerate(tokens):
        if token in _CLOSING_BRACKETS:
            unclosed[_CLOSING_BRACKETS[token]].append(index)
        elif unclosed.get(token) and tokens[index - 1] != "-":  # `->` closes nothing.
            ends[unclosed[token].pop()] = index + 1
    return ends


def _top_level_tokens(name: str) -> Iterator[tuple[int, str]]:
    depth = 0
    for match in _TOKEN.finditer(name):
        token = match[0]
        if token in _CLOSING_BRACKETS:
            depth += 1
        elif depth == 0:
            yield match.start(), token
        elif token in _CLOSING_BRACKETS.values():
            depth -= 1
