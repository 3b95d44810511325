"""The text of a target's source file, and the Python functions in it.

The text is untrusted, so it is never compiled: functions are found by their indentation. That also
works for source that was written for another version of Python.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from msgspec import Struct

from kvtop.util.redact_source import SourceRedactor
from kvtop.util.sanitize import safe_text

_URL_DIRECTIVE = re.compile(r"([#@]\s*source(?:Mapping)?URL\s*=(?:data:)?).*", re.I | re.DOTALL)
"""Matches a ``sourceURL`` or ``sourceMappingURL`` directive, so that inline source maps can be
removed. It matches any URL, because a ``data:`` URL can be spelled in many ways.
"""
_MAX_LINES = 200_000
_MAX_LINE_LENGTH = 400
_MAX_NESTING = 100  # CPython's limit on indentation levels
_COMPREHENSION = re.compile(r"(\.<locals>)?\.?<(list|set|dict)comp>")
"""Matches a comprehension in a qualified name. Comprehensions were separate functions before Python
3.12 (PEP 709)."""
_KEYWORD_OF_EXPRESSION = {
    "<lambda>": re.compile(r"\blambda\b"),
    "<genexpr>": re.compile(r"\bfor\b"),
}
_DEFINITION = re.compile(r"(?:async\s+)?(def|class)\s+(\w+)")
_STRING_OR_COMMENT = re.compile(r'''"""|\'\'\'|"(?>[^"\\]|\\.)*+"|'(?>[^'\\]|\\.)*+'|#''')


class LineRange(NamedTuple):
    """The first and last line of a function, counted from 1. Both are 0 if it was not found."""

    first: int = 0
    last: int = 0


class SourceText:
    """The content of a source file."""

    def __init__(self, text: str) -> None:
        self.size = len(text)
        self._lines = text.replace("\r\n", "\n").split("\n", _MAX_LINES)[:_MAX_LINES]

    @cached_property
    def lines(self) -> tuple[str, ...]:
        """All lines, safe to print. They are not redacted, so they are only for the screen."""
        return tuple(map(_printable, self._lines))

    def line(self, number: int) -> str | None:
        """Return one line, redacted and safe to print, or None if the file has no such line."""
        if not 1 <= number <= len(self._lines):
            return None
        return _printable(self._redactor.line(number - 1, 2 * _MAX_LINE_LENGTH))

    @cached_property
    def _redactor(self) -> SourceRedactor:
        return SourceRedactor(self._lines)

    def python_function(self, qualified_name: str) -> LineRange:
        """Find a function by its ``co_qualname``: ``Raft.step``, ``main.<locals>.<lambda>``."""
        name = _COMPREHENSION.sub("", qualified_name)
        expression = None
        while (last_part := name.rpartition(".")[2]) in _KEYWORD_OF_EXPRESSION:
            expression = expression or _KEYWORD_OF_EXPRESSION[last_part]
            name = name.removesuffix(last_part).removesuffix(".").removesuffix(".<locals>")
        if name in ("", "<module>"):
            scope = LineRange(1, len(self._lines))
        else:
            scope = self._definitions.get(name, LineRange())
        if expression is None or not scope.first:
            return scope
        # The name does not say which of several expressions is meant, so take the first.
        for number in range(scope.first, scope.last + 1):
            if expression.search(self._lines[number - 1]):
                return LineRange(number, number)
        return LineRange()

    @cached_property
    def _definitions(self) -> dict[str, LineRange]:
        return _find_definitions(self._lines)


def _printable(line: str) -> str:
    # Remove inline source maps. They contain other files, including text that the compiler
    # stripped.
    code = _URL_DIRECTIVE.sub(r"\1", line[: 2 * _MAX_LINE_LENGTH])
    return safe_text(code.expandtabs(4).rstrip(), _MAX_LINE_LENGTH)


class _Scope(Struct, frozen=True):
    indentation: int
    qualified_name: str
    first_line: int
    is_function: bool


def _find_definitions(lines: list[str]) -> dict[str, LineRange]:
    """Return the lines of every function and class, decorators included, by qualified name."""
    definitions: dict[str, LineRange] = {}
    scopes: list[_Scope] = []
    first_decorator = last_code_line = 0

    def close_scopes(indentation: int) -> None:
        while scopes and scopes[-1].indentation >= indentation:
            scope = scopes.pop()
            # Of overloads and properties, the last definition is the one that runs.
            definitions[scope.qualified_name] = LineRange(scope.first_line, last_code_line)

    for number, line, is_continuation in _code_lines(lines):
        if not is_continuation:
            code = line.lstrip()
            indentation = len(line) - len(code)
            close_scopes(indentation)
            definition = _DEFINITION.match(code)
            if definition is not None and len(scopes) < _MAX_NESTING:
                name = _qualify(definition[2], scopes[-1] if scopes else None)
                is_function = definition[1] == "def"
                scopes.append(_Scope(indentation, name, first_decorator or number, is_function))
                first_decorator = 0
            elif code.startswith("@"):
                first_decorator = first_decorator or number
        last_code_line = number
    close_scopes(0)
    return definitions


def _qualify(name: str, parent: _Scope | None) -> str:
    if parent is None:
        return name
    separator = ".<locals>." if parent.is_function else "."
    return f"{parent.qualified_name}{separator}{name}"[-_MAX_LINE_LENGTH:]


def _code_lines(lines: list[str]) -> Iterator[tuple[int, str, bool]]:
    """Yield the number and text of each line of code, and whether it continues a statement."""
    open_quotes = ""
    for number, whole_line in enumerate(lines, 1):
        line = whole_line[:_MAX_LINE_LENGTH]
        code = line.lstrip()
        if open_quotes or (code and not code.startswith("#")):
            yield number, line, bool(open_quotes) or code.startswith((")", "]", "}"))
        if '"""' in line or "'''" in line:
            open_quotes = _quotes_left_open(line, open_quotes)


def _quotes_left_open(line: str, open_quotes: str) -> str:
    """Return the triple quotes of the string that continues after this line, or ''."""
    position = 0
    while True:
        if open_quotes:
            end = line.find(open_quotes, position)
            if end < 0:
                return open_quotes
            position, open_quotes = end + len(open_quotes), ""
        token = _STRING_OR_COMMENT.search(line, position)
        if token is None or token[0] == "#":
            return ""
        position = token.end()
        if token[0] in ('"""', "'''"):
            open_quotes = token[0]
