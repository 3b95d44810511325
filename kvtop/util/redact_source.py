"""Hides the secrets in the source code of any language, and keeps the rest readable.

    api_key = "wonderland"                          api_key = "***"
    connect("db", "app", "wonderland")              connect("db", "app", "***")
    post("https://host/hook/q7Xf2LmN9p", "utf-8")   post("https://host/hook/***", "utf-8")

A string literal is hidden whole if its statement names a secret or a function that takes one. In
any other literal, the words that may be passwords are hidden. One lexer serves all languages,
because it only has to find quotes and comments.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from operator import itemgetter

from kvtop.util import redact
from kvtop.util.token_shapes import Span, is_random_word, random_spans

_LEXEME = re.compile(
    r"""
      (?P<comment>(?://|\#[ \t])[^\n]*+|/\*.*?(?:\*/|\Z))
    | (?P<triple>\"\"\"|''')(?P<long>.*?)(?:(?P=triple)|\Z)
    | \bR"\w{0,16}+\((?P<raw>.*?)(?:\)\w{0,16}+"|\Z)
    | \br\#{1,3}+"(?P<rust>.*?)(?:"\#|\Z)
    | (?<![\w)<])<<<?[~-]?['"]?(?P<tag>[A-Z_]{2,30}+)['"]?[^\n]{0,40}+
      (?P<heredoc>(?:\n[^\n]*+){1,100}?)\n[ \t]*+(?P=tag)\b
    | `(?P<template>[^`]*+)`
    | "(?P<double>(?>[^"\\\n]|\\.)*+)"?
    | (?<![&<])'(?P<single>(?>[^'\\\n]|\\.)*+)(?:'|$)
    """,
    re.VERBOSE | re.DOTALL | re.MULTILINE,
)
"""Matches a comment or a string literal. The last group that matches holds the content."""
_MAX_STATEMENT_LENGTH = 300
"""How many characters before a literal are searched for the name of a secret."""
_MIN_SECRET_LENGTH = 4
_NAME = re.compile(r"[A-Za-z_]\w*+")
_LITERAL = re.compile(r""""[^"\n]*+"|'[^'\n]*+'""")
_CONTINUES = ("=", "(", "[", "{", ",", "+", ".", "\\", "=>", '"', "'", '":', "':")
_TAKES_SECRET = re.compile(
    r"(?:connect|connection|log_?in|sign_?in|authenticate|setdblogin|simple_bind_s|hmac(?:\.new)?"
    r"|crypt|fernet|jwt\.\w{1,10})[ ]?\(",
    re.IGNORECASE,
)
_ASSIGNS_KEY = re.compile(
    r"""(?<![a-z])(?:key|salt|pin)(?:\[\d*+\]|["'])?[ ]?(?::?=>?|:)[ ]?(?:\[\]byte\(|b)?["'`]\Z""",
    re.IGNORECASE,
)
_LOOKS_UP = re.compile(
    r"""(?:[\w)\]]\[|(?:get|env|fetch|var|property|header|put|set)\()["']\Z""", re.I
)
_BEGINS_ENTRY = re.compile(r"""(?:[{,\[(]|^)[ \t]{0,80}+["']\Z""", re.MULTILINE)
_ENDS_KEY = re.compile(r"""["'][ ]{0,20}+(?::|=>)""")
_WORD = re.compile(r"\\x[0-9a-fA-F]{2}|\\u[0-9a-fA-F]{4}|\\.|%[\d.#+-]{0,8}+[a-z]|([^\W_]++)")
"""Matches a word in group 1, and skips escapes and format specifiers."""
_TERM = re.compile(
    r"(?i:(?!pass|pwd?\d|root|test)[a-z]{1,4}|float|latin|sqlite|python|pbkdf|argon|blake|oauth"
    r"|complex|ripemd|chacha)\d{1,4}[a-z]{0,2}|\d++(?:[A-Za-z]{1,3}\d{0,2})?|0x[0-9a-fA-F]{1,16}"
    r"|localhost|[\d.]{7,15}"
)
"""Matches technical terms such as sha256, utf8, 100ms and 10.0.0.1."""
_MIN_PASSWORD_LENGTH = 6
_FILE_EXTENSION = re.compile(r"\.[a-z]")
_UNQUOTED_VALUE = re.compile(r"(?<![\w.-])([\w.-]++)[ ]?(?:[=:]=?)[ ]?([^\W_]++)(?![\w(.\[])")


class SourceRedactor:
    """Redacts the lines of a file on demand. The file is lexed once, in linear time."""

    def __init__(self, lines: Sequence[str]) -> None:
        self._text = "\n".join(lines)
        self._line_starts = list(accumulate((len(line) + 1 for line in lines), initial=0))
        self._lexemes = [
            (*match.span(match.lastgroup or 0), match.lastgroup == "comment")
            for match in _LEXEME.finditer(self._text)
        ]

    def line(self, index: int, limit: int = redact.MAX_LENGTH) -> str:
        """Return the first ``limit`` characters of a line, counted from 0, without secrets."""
        start = self._line_starts[index]
        end = min(self._line_starts[index + 1] - 1, start + limit)
        line = self._text[start:end]
        if not redact.is_enabled():
            return line
        spans = [*redact.token_spans(line), *random_spans(line), *_unquoted_passwords(line)]
        lexemes = self._lexemes
        for number in range(bisect_right(lexemes, start, key=itemgetter(1)), len(lexemes)):
            opening, closing, is_comment = lexemes[number]
            if opening >= end:
                break
            offset = max(opening, start)
            content = self._text[offset : min(closing, end)]
            if is_comment:
                found = _secrets_in_comment(content)
            elif self._is_secret(opening, closing) and content.strip():
                found = iter([(len(content) - len(content.lstrip()), len(content))])
            else:
                found = _secrets_in_literal(content)
            spans += [(offset - start + first, offset - start + last) for first, last in found]
        return redact.hide(line, spans)

    def _is_secret(self, opening: int, closing: int) -> bool:
        """Return whether the code around a literal says that the literal is a secret."""
        if closing - opening < _MIN_SECRET_LENGTH:
            return False
        statement = self._statement_before(opening)
        is_key = _BEGINS_ENTRY.search(statement) and _ENDS_KEY.match(self._text, closing)
        if is_key or _LOOKS_UP.search(statement):
            return False
        if _ASSIGNS_KEY.search(statement) or _names_secret(statement):
            return True
        is_term = _TERM.fullmatch(self._text, opening, closing) is not None
        return _TAKES_SECRET.search(statement) is not None and not is_term

    def _statement_before(self, position: int) -> str:
        """Return the code before a position, back to the nearest line that contains a name.

        Earlier lines count only if they continue the statement.
        """
        lines = self._text[max(0, position - _MAX_STATEMENT_LENGTH) : position].split("\n")
        statement = lines[-1]
        for _, earlier in pairwise(reversed(lines)):
            has_name = any(len(name) > 2 for name in _NAME.findall(_LITERAL.sub("", statement)))
            has_key = _ENDS_KEY.search(statement) is not None
            is_continued = earlier.rstrip().endswith(_CONTINUES) or statement.lstrip()[:1] == "+"
            if has_name or has_key or not is_continued:
                break
            statement = f"{earlier}\n{statement}"
        return statement


def source_line(line: str) -> str:
    """Return a line of code without its secrets, if the lines before it are not known."""
    return SourceRedactor([line]).line(0)


def _names_secret(code: str) -> bool:
    return any(map(redact.names_secret, _NAME.findall(code)))


def _secrets_in_literal(content: str) -> Iterator[Span]:
    yield from redact.secret_spans(content)
    yield from redact.sql_string_spans(content)
    yield from _passwords(content)
    if is_random_word(content):
        yield 0, len(content)


def _secrets_in_comment(content: str) -> Iterator[Span]:
    if _names_secret(content):
        yield from redact.secret_spans(content)
        yield from _passwords(content)


def _passwords(content: str) -> Iterator[Span]:
    for word in _WORD.finditer(content):
        if _may_be_password(word[1] or "") and not _FILE_EXTENSION.match(content, word.end()):
            yield word.span()


def _unquoted_passwords(line: str) -> Iterator[Span]:
    """Find ``password: hunter2`` in templates, and in strings of a kind that the lexer misses."""
    for match in _UNQUOTED_VALUE.finditer(line):
        name, value = match.groups()
        # A shorter number is more often a count, as in max_token = 4096.
        is_code = value.isdigit() and len(value) >= _MIN_PASSWORD_LENGTH
        if (is_code or _may_be_password(value)) and redact.names_secret(name):
            yield match.span(2)


def _may_be_password(word: str) -> bool:
    is_mixed = not word.isalpha() and not word.isdigit()
    return len(word) >= _MIN_PASSWORD_LENGTH and is_mixed and not _TERM.fullmatch(word)
