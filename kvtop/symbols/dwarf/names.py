"""Names the functions in DWARF as their programmer would, and says where they are defined.

    what the compiler calls it                      its name
    void Queue<Job>::push(Job const&) const         Queue<Job>::push
    serve(int)::{lambda(auto:1)#2}::operator()      serve::{lambda at line 45}
    shop::serve::{{closure}}                        shop::serve::{closure at line 45}
    shop::pay::{{closure}}, an async function       shop::pay

All copies of a function get their name here, so inlined and called ones share one row.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator
from functools import cache
from operator import attrgetter
from typing import NamedTuple

from kvtop.model.profile.labels import VERSION_NAMESPACE
from kvtop.symbols.dwarf.channel import demangle
from kvtop.symbols.dwarf.libdw import Attribute, Die, Tag

MAX_LENGTH_WITH_TEMPLATE_ARGUMENTS = 120
"""Function names longer than this lose their template arguments, which can run to thousands of
characters and hide the method.
"""
_MAX_REFERENCES = 8
"""Maximum number of DWARF references to follow from a function to its declaration. LTO needs three,
and a hostile file can have loops."""
_CLASSES = Tag.CLASS_TYPE, Tag.STRUCTURE_TYPE, Tag.UNION_TYPE
_ANONYMOUS_NAMESPACE = "(anonymous namespace)"
_TOKEN = re.compile(
    r"\boperator(?:\(\)|(?:<=>|<<=?|>>=?|[<>]=?|->) ?|(?:\"\")? [\w:*& ]+)"
    rf"|{re.escape(_ANONYMOUS_NAMESPACE)}|->|[\w$]+|.",
    re.DOTALL,
)
"""Matches one token of a demangled name. An operator's name is a single token, despite its brackets
and spaces."""
_QUALIFIERS_OR_ABI_TAG = re.compile(r"(?<=\))( const| volatile| &&?)+(?=$|::|\.)|\[abi:\w+\]")
_FROM_FIRST_LAMBDA = re.compile(r"(^|::)(\{lambda|\$_\d).*")
_RUST_CLOSURE = re.compile(r"\{(closure|async_block|async_fn)#\d+\}")
_RUST_CLOSURE_SUFFIX = re.compile(r"(::(\{\{closure\}\}|\{closure#\d+\}))+$")


class Definition(NamedTuple):
    """A function's name, and the file and line where it begins. Missing values are '' or 0."""

    name: str
    file: str
    line: int


def definition_of(code: Die) -> Definition:
    """Return the definition of the function that a DWARF entry describes, inlined or not."""
    return _definition(code.reference(Attribute.ABSTRACT_ORIGIN) or code)


@cache
def _definition(function: Die) -> Definition:
    name, defined = re.sub(VERSION_NAMESPACE, "", _qualified_name(function)), function
    if len(name) > MAX_LENGTH_WITH_TEMPLATE_ARGUMENTS:
        name = without_template_arguments(name)
    if closure := _closure_type(function):
        name, defined = _lambda_name(name, closure), closure
    elif kind := _RUST_CLOSURE.match(function.text(Attribute.NAME)):
        name = _RUST_CLOSURE_SUFFIX.sub("", name)
        if kind[1] != "async_fn":
            line = function.number(Attribute.DECL_LINE)
            name += f"::{{{kind[1].replace('_', ' ')} at line {line}}}"
    return Definition(name, defined.file(Attribute.DECL_FILE), defined.number(Attribute.DECL_LINE))


def _qualified_name(entry: Die) -> str:
    """Return a DWARF entry's fully qualified name.

    GCC omits the linkage name of file-local code, so such names are built from the enclosing
    scopes.
    """
    mangled = entry.text(Attribute.LINKAGE_NAME) if entry.tag == Tag.SUBPROGRAM else ""
    if (demangled := demangle(mangled)) != mangled:
        return without_signature(demangled)
    name = entry.text(Attribute.NAME)
    if not name and entry.tag == Tag.NAMESPACE:
        name = _ANONYMOUS_NAMESPACE
    elif not name and entry.tag in _CLASSES:
        name = "{lambda}"
    for scope in reversed(_scopes_around(_declaration(entry))):
        if name and scope.tag in (*_CLASSES, Tag.NAMESPACE, Tag.SUBPROGRAM):
            return f"{_qualified_name(scope)}::{name}".removeprefix("::")
    return name


def _closure_type(function: Die) -> Die | None:
    if not function.text(Attribute.NAME).startswith("operator()"):
        return None
    return next(filter(_is_unnamed_class, _scopes_around(_declaration(function))[-1:]), None)


def _is_unnamed_class(entry: Die) -> bool:
    return entry.tag in _CLASSES and not entry.text(Attribute.NAME)


def _lambda_name(qualified_name: str, closure: Die) -> str:
    """Return a name like ``serve::{lambda at line 45}``. A line's second lambda is "lambda 2"."""
    around = _FROM_FIRST_LAMBDA.sub("", without_template_arguments(qualified_name))
    line, parent = closure.number(Attribute.DECL_LINE), _scopes_around(closure)[-1]
    on_its_line = [
        sibling
        for sibling in filter(_is_unnamed_class, _children(parent))
        if sibling.number(Attribute.DECL_LINE) == line
    ]
    earlier = on_its_line.index(closure)
    kind = f"lambda {earlier + 1}" if earlier else "lambda"
    return f"{around}::{{{kind} at line {line}}}".removeprefix("::")


def _declaration(entry: Die) -> Die:
    for _ in range(_MAX_REFERENCES):
        origin = entry.reference(Attribute.ABSTRACT_ORIGIN)
        if (referred := origin or entry.reference(Attribute.SPECIFICATION)) is None:
            break
        entry = referred
    return entry


def _scopes_around(entry: Die) -> list[Die]:
    """Return an entry's ancestors, the unit first. DWARF has no link to a parent."""
    scopes, scope = [], entry.unit
    while scope != entry:
        scopes.append(scope)
        children = _children(scope)
        index = bisect_right(children, entry.addr, key=attrgetter("addr")) - 1
        if index < 0:
            return []
        scope = children[index]
    return scopes


@cache
def _children(scope: Die) -> list[Die]:
    return list(scope.children())


def without_signature(demangled: str) -> str:
    """Drop the return type and the parameters of a C++ function, as perf does."""
    kept: list[str] = []
    for part in _top_level_parts(_QUALIFIERS_OR_ABI_TAG.sub("", demangled)):
        if part == " ":  # A space ends the return type, which only a template's name has.
            kept.clear()
        elif part == _ANONYMOUS_NAMESPACE or not part.startswith("("):
            kept.append(part)
    return "".join(kept) or demangled


def without_template_arguments(name: str) -> str:
    """Turn ``map<int, Job>::find`` into ``map<…>::find``, and Rust's ``<A<T> as B>`` likewise."""
    parts = list(_top_level_parts(name))
    for index, part in enumerate(parts):
        if part.startswith("<"):
            is_rust_type = index == 0 or part.startswith("<impl ")
            parts[index] = f"<{without_template_arguments(part[1:-1])}>" if is_rust_type else "<…>"
    return "".join(parts).replace("::<…>", "<…>")


def _top_level_parts(name: str) -> Iterator[str]:
    start, previous, unclosed = 0, "", list[str]()
    for match in _TOKEN.finditer(name):
        token = match[0]
        if unclosed and token == unclosed[-1]:
            unclosed.pop()
        elif token in ("(", "{"):
            unclosed.append(")" if token == "(" else "}")
        elif token == "<" and ")" not in (previous, *unclosed[-1:]):
            unclosed.append(">")  # In parentheses or after them, it may be a comparison.
        previous = token
        if not unclosed:
            yield name[start : match.end()]
            start = match.end()
    if unclosed:
        yield name[start:]
