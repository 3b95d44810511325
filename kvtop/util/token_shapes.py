"""Recognizes tokens, keys and passwords by their shape, where no name gives them away.

Each pair of adjacent characters is evidence. In ``parseHttpHeader``, all pairs of letters are
common in English. In ``q7Xf2LmN9pRt``, letters, digits and cases alternate, and pairs such as "xf"
are rare. `randomness` adds up that evidence, as a rough log-likelihood ratio.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache
from itertools import pairwise

Span = tuple[int, int]

_COMMON_SUCCESSORS = {
    "a": "bcdfgiklmnprstuvwxy", "b": "aceijlorsuy", "c": "acehiklorstuy", "d": "adeilorsuy",
    "e": "abcdefgilmnopqrstvwxy", "f": "aefilorstuy", "g": "aehilnorsu", "h": "aeiortu",
    "i": "abcdefglmnoprstvxz", "j": "aeosu", "k": "eis", "l": "adefilopstuy", "m": "abeimopsuv",
    "n": "acdefgiklnopstuvy", "o": "abcdefgiklmnoprstuvw", "p": "aehiloprstuy", "q": "lu",
    "r": "acdefgiklmnoprstuvwy", "s": "acehiklmnopqstuwy", "t": "acdefhilmoprstuwy",
    "u": "abcdefgilmnprst", "v": "aeio", "w": "aehinors", "x": "ceimpt", "y": "imnopst", "z": "ei",
}  # fmt: skip
"""The letters that commonly follow each letter. These are 44% of all pairs, but 97% of the pairs in
the words of Python's standard library and of C headers."""
_COMMON_PAIR, _RARE_PAIR, _CHANGE_OF_CASE, _LETTER_BESIDE_DIGIT = -1.0, 2.5, 1.0, 2.0
"""The evidence of each kind of pair. Random base 62 averages +1.2 a character, and names -0.6."""
_MIN_TOKEN_LENGTH, _MIN_RANDOMNESS_OF_TOKEN = 16, 9.0
_MIN_RANDOMNESS_OF_SHORT_PARTS = 24.0
"""Abbreviations look somewhat random too, as in jvm/java-17-openjdk-amd64."""
_MIN_RANDOMNESS_OF_WORD = 8.0
_MAX_LENGTH_OF_PLAIN_WORD = 12

_RUN = re.compile(r"[A-Za-z0-9+/_-]{16,}+")
_PART = re.compile(r"[A-Za-z0-9]++")
_LONG_PART = re.compile(r"[A-Za-z0-9]{10}")
_HEX = re.compile(r"(?>0x)?+[0-9a-fA-F]++")
_HEX_TOKEN = re.compile(
    r"(?<![0-9a-f])(?:[0-9a-f]{20,}+|[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})", re.IGNORECASE
)
"""Matches a UUID, or at least 80 bits in hexadecimal. Addresses and etcd's IDs are shorter."""
_PADDING = "00000"
"""Marks a counter, such as the name of a log segment."""
_PASSWORD_WITH_SYMBOL = re.compile(r"(?=.*[a-z])(?=.*[A-Z])(?=.*\d)(?=.*[!#$%&*@])[\w!#$%&*@^-]+")
_TAKES_TOKEN = re.compile(
    r"(?:token|secret|password|key|code|otp|reset|recover|recovery|verify|verification|confirm"
    r"|confirmation|activate|activation|invite|invitation|magic|magic[_-]?link|unsubscribe|unlock"
    r"|redeem|share|shared|hook|session|ticket)s?$",
    re.IGNORECASE,
)


def randomness(word: str) -> float:
    """Return the evidence that a text is random. It is negative for most words and names."""
    return sum(map(_evidence, pairwise(word)))


@lru_cache(maxsize=4096)
def _evidence(pair: tuple[str, str]) -> float:
    first, second = pair
    if not (first + second).isalnum() or not (first + second).isascii():
        return 0.0
    if first.isdigit() or second.isdigit():
        return 0.0 if first.isdigit() and second.isdigit() else _LETTER_BESIDE_DIGIT
    if first.islower() and second.isupper():
        return _CHANGE_OF_CASE
    return _COMMON_PAIR if second.lower() in _COMMON_SUCCESSORS[first.lower()] else _RARE_PAIR


def random_spans(text: str) -> Iterator[Span]:
    """Yield the positions of the random tokens in a text. They may overlap."""
    for run in _RUN.finditer(text):
        for token in _HEX_TOKEN.finditer(text, *run.span()):
            if not token[0].isdigit() and _PADDING not in token[0]:
                yield token.span()
        yield from _random_parts(text, run.span())


def _random_parts(text: str, run: Span) -> Iterator[Span]:
    """Yield the most random sequences of a run's parts (Kadane's algorithm).

    The characters between the parts occur in base64, but also separate the words of a path.
    """
    start = end = run[0]
    total = best = 0.0
    for part in _PART.finditer(text, *run):
        if total <= 0:
            yield from _if_token(text, start, end, best)
            start, total, best = part.start(), 0.0, 0.0
        total += 0.0 if _HEX.fullmatch(part[0]) else randomness(part[0])
        if total > best:
            end, best = part.end(), total
    yield from _if_token(text, start, end, best)


def _if_token(text: str, start: int, end: int, evidence: float) -> Iterator[Span]:
    if end - start < _MIN_TOKEN_LENGTH or evidence < _MIN_RANDOMNESS_OF_TOKEN:
        return
    if _LONG_PART.search(text, start, end) or evidence >= _MIN_RANDOMNESS_OF_SHORT_PARTS:
        yield start, end


def is_random_word(word: str) -> bool:
    """Return whether a whole argument, or a segment of a URL, looks generated.

    Unlike `random_spans`, this also finds short tokens, and passwords that contain symbols.
    """
    if not 8 <= len(word) <= 64 or word.startswith("-") or _PADDING in word:
        return False
    if _PASSWORD_WITH_SYMBOL.fullmatch(word):
        return True
    is_one_part = _PART.fullmatch(word) is not None
    return is_one_part and randomness(word) >= _MIN_RANDOMNESS_OF_WORD


def is_token_after(parent: str, segment: str) -> bool:
    """Return whether a segment of a URL's path is a token, as in /reset/TOKEN but not /reset/form.

    After such a parent, only a short word or two are taken for the name of an action.
    """
    if not _TAKES_TOKEN.search(parent[-20:]):
        return False
    return len(segment) > _MAX_LENGTH_OF_PLAIN_WORD or randomness(segment) > _RARE_PAIR
