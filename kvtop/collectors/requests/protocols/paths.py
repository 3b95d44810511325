"""Turns the method and the target of a web request into a route."""

from __future__ import annotations

import re
from functools import lru_cache

from kvtop.collectors.requests.protocols.base import MessageKind, RequestLabel, shortened

ID = "{id}"
METHODS = rb"GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS|CONNECT|TRACE|PROPFIND|PURGE"
_MAX_PATH_SEGMENTS = 4
_END_OF_PATH = re.compile(rb"[?#;]")
_WORD_SEGMENT = re.compile(rb"v\d{1,2}|[A-Za-z_.-]{0,24}")
_RANDOM_LETTERS = re.compile(
    rb"(?:[a-z]++[A-Z]++){3}"  # many changes of case
    rb"|^[a-f]{8,}$"  # hexadecimal
    rb"|[A-Z]{10}"  # base 32
    rb"|(?i:[b-df-hj-np-tv-xz]{7})"  # more consonants in a row than in "xmlrpc"
)
_FILE_EXTENSION = re.compile(rb"\.[a-z]{2,5}$")


def route_label(method: bytes, target: bytes) -> RequestLabel:
    """Return the label of a request. ``method`` must consist of letters."""
    return _route_label(method, _END_OF_PATH.split(target, maxsplit=1)[0])


@lru_cache(maxsize=1024)
def _route_label(method: bytes, path: bytes) -> RequestLabel:
    segments = path.split(b"/")
    names = [_segment_name(segment) for segment in segments[: _MAX_PATH_SEGMENTS + 1]]
    if len(segments) > len(names):
        names.append("…")
    name = shortened(f"{method.decode()} {'/'.join(names)}")
    return RequestLabel(MessageKind.REQUEST, name, has_path=True)


def _segment_name(segment: bytes) -> str:
    """Keep plain words. Anything else may be an ID, a token or an address."""
    if _WORD_SEGMENT.fullmatch(segment) and not _RANDOM_LETTERS.search(segment):
        return segment.decode()
    extension = None if b"@" in segment or b"%" in segment else _FILE_EXTENSION.search(segment)
    return ID + (extension[0].decode() if extension else "")
