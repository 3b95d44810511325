"""Turns the method and the target of a web request into a route."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache

from kvtop.collectors.requests.protocols.base import MessageKind, RequestLabel, shortened
from kvtop.util import redact
from kvtop.util.token_shapes import is_random_word, is_token_after

ID = "{id}"
METHODS = rb"GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS|CONNECT|TRACE|PROPFIND|PURGE"
_MAX_PATH_SEGMENTS = 4
_MAX_PARAMETERS = 4
_TARGET = re.compile(rb"(?P<path>[^?#;]*)[^?#]*\??(?P<query>[^#]*)")
_SCRIPT = re.compile(rb"/|.*\.(?:php|cgi|fcgi|pl|aspx?|jsp)")
"""Matches script paths, such as /index.php, whose pages may differ only in their parameters."""
_PARAMETER_NAME = re.compile(rb"(?:^|&)([A-Za-z_.-]{1,24})=(?=[^=&])")
"""Matches a query parameter's name. A value is required, because base64 tokens also end with equals
signs."""
_WORD_SEGMENT = re.compile(rb"v\d{1,2}|[A-Za-z_.-]{0,24}")
_RANDOM_LETTERS = re.compile(
    rb"(?:[a-z]++[A-Z]++){3}"  # many changes of case
    rb"|^[a-f]{8,}$"  # hexadecimal
    rb"|[A-Z]{10}"  # base 32
    rb"|(?i:[b-df-hj-np-tv-xz]{7})"  # more consonants in a row than in "xmlrpc"
)
_PASSPHRASE = re.compile(rb"[a-z]{17}|(?:(?:[A-Z]++[a-z]*+|[a-z]++)[_.-]*+){3}")
"""Matches what looks like a passphrase: three or more words, with or without separators. An
action's name has only one or two."""
_FILE_EXTENSION = re.compile(rb"\.[a-z]{2,5}$")


def route_label(method: bytes, target: bytes) -> RequestLabel:
    """Return the label of a request. ``method`` must consist of letters."""
    parts = _TARGET.match(target)
    assert parts is not None
    names = _PARAMETER_NAME.findall(parts["query"]) if _SCRIPT.fullmatch(parts["path"]) else ()
    return _route_label(method, parts["path"], tuple(names))


@lru_cache(maxsize=1024)
def _route_label(method: bytes, path: bytes, parameters: tuple[bytes, ...]) -> RequestLabel:
    name = shortened(f"{method.decode()} {_path_name(path)}{_query_name(parameters)}")
    return RequestLabel(MessageKind.REQUEST, name, has_path=True)


def _path_name(path: bytes) -> str:
    without_slash = path.removesuffix(b"/")
    *leading, last = _without_tokens(without_slash.split(b"/"))
    names = [_segment_name(segment) for segment in leading[: _MAX_PATH_SEGMENTS + 1]]
    if len(leading) > len(names):
        names.append("…")
    is_hidden = len(leading) > _MAX_PATH_SEGMENTS and _may_be_secret(last, leading[-1])
    names.append(ID if is_hidden else _segment_name(last))
    return "/".join(names) + path[len(without_slash) :].decode()


def _without_tokens(segments: list[bytes]) -> Iterator[bytes]:
    """Replace the tokens that consist of letters with a digit, which `_segment_name` hides."""
    parent = ""
    for segment in segments:
        word = _FILE_EXTENSION.sub(b"", segment).decode("ascii", "replace")
        is_word = _WORD_SEGMENT.fullmatch(segment) is not None
        is_token = is_word and (is_token_after(parent, word) or is_random_word(word))
        yield b"0" + segment[len(word) :] if is_token else segment
        parent = word


def _may_be_secret(segment: bytes, previous: bytes) -> bool:
    """Return whether a deep path's last segment may be a secret, as in a webhook URL."""
    if not _WORD_SEGMENT.fullmatch(segment):
        return False  # `_segment_name` hides this segment anyway, and keeps its extension.
    is_phrase = _PASSPHRASE.search(_FILE_EXTENSION.sub(b"", segment)) is not None
    return is_phrase or redact.names_secret(previous.decode(errors="replace"))


def _query_name(parameters: tuple[bytes, ...]) -> str:
    words = [name for name in dict.fromkeys(parameters) if not _RANDOM_LETTERS.search(name)]
    query = "&".join(f"{word.decode()}=" for word in sorted(words)[:_MAX_PARAMETERS])
    return f"?{query}" if query else ""


def _segment_name(segment: bytes) -> str:
    if _WORD_SEGMENT.fullmatch(segment) and not _RANDOM_LETTERS.search(segment):
        return segment.decode()
    extension = None if b"@" in segment or b"%" in segment else _FILE_EXTENSION.search(segment)
    return ID + (extension[0].decode() if extension else "")
