"""Recognises the format of a profile by its first bytes, never by its name."""

from __future__ import annotations

import re
import zlib
from enum import StrEnum
from textwrap import fill

HEAD_SIZE = 1 << 16


class Format(StrEnum):
    FOLDED = "folded"
    PERF_DATA = "perf.data"
    PERF_SCRIPT = "perf-script"
    SVG = "svg"
    FLAMEGRAPH = "flamegraph.pl"
    SPEEDSCOPE = "speedscope"
    PPROF = "pprof"
    FIREFOX = "firefox"
    RECORDING = "recording"


class UnknownFormat(ValueError):
    """No reader for the file; the text says what it is, if that is known."""


READABLE = (
    "kvtop's recordings and SVG, folded stacks (py-spy's and austin's too), perf.data, "
    "perf script's text, JSON of speedscope or the Firefox Profiler, pprof's protobuf or "
    "flamegraph.pl's SVG (also inferno's and py-spy's)"
)
INPUT_FORMATS_HELP = fill(
    f"Reads {READABLE}. Which it is, is told by the content; it may be gzipped.", 96
)
"""The formats as lines of a command's description."""
# `redis-server 4211 12.345678: ...`, the first line of a sample of perf script: a time, no ";".
_PERF_LINE = re.compile(
    rb"^(?=[^;\n]*$)(?:[^\n]*?[^\w.\n-])?\d{1,12}\.\d{1,12}:(?:[^\w\n]|$)", re.MULTILINE
)
# `\t    81a2f0 do_idle ([kernel])`, a frame below it; with -F ip the address alone.
_FRAME_LINE = re.compile(
    rb"^(?:(?:\t\s*[0-9a-f]{1,16}| {2,}[0-9a-f]{4,16}) [^;\n]*|\t *[0-9a-f]{8,16}"
    # Without the indent, which some programs remove; a folded line ends in a number.
    rb"|(?=[a-f]*\d)[0-9a-f]{6,16} [^;\n]*[^;\s\d])$",
    re.MULTILINE,
)
# `redis-server     ffffffff81a2f0 do_idle`, a sample without time and callers: -F comm,ip,sym -G.
_FLAT_LINE = re.compile(rb"^[^;\n]* [0-9a-f]{8,16} [^\s;]", re.MULTILINE)
_UNPACKER_BY_FIRST_BYTES = {
    rb"\xfd7zXZ\0": "xzcat",
    rb"\x28\xb5\x2f\xfd": "zstdcat",
    rb"BZh\d1AY&SY": "bzcat",
    rb"PK\x03\x04": "unzip",
}
GZIP = b"\x1f\x8b"
MALFORMED_DATA_ERRORS = (
    AttributeError,
    ArithmeticError,
    LookupError,
    RecursionError,
    TypeError,
    ValueError,
)
_RECORDING = b'{"kvtop-recording"'
_TRACE = re.compile(rb'"traceEvents"|"nodes"|"ph"\s*:\s*"')
OTHER_JSON = (
    "it is JSON of another program, such as Chrome or Node.js: open it in speedscope.app and "
    "export that file"
)
FULL = r",[01],-?\d+"
"""What austin --full prints after a time: whether the thread was idle, and its memory."""
WEIGHT = rf"[-+]?(?:\d{{1,3}}(?:,\d{{3}})+|\d+|(?=\.\d))(?:\.\d*|{FULL})?(?:[eE][-+]?\d{{1,3}})?"
"""The end of a folded line. Programs write fractions and exponents as well."""
# `main;handle (app.py:12);json.dumps 137`
_FOLDED_LINE = re.compile(rb"^(?!# )[^\n]+[ \t](?:%b|\d+,\d+)\s*?$" % WEIGHT.encode(), re.MULTILINE)
_COMMENT = re.compile(rb"^# .*", re.MULTILINE)
_STACK = re.compile(rb"[^;\n]+;[^\s;]")
_BPFTRACE = re.compile(rb"^@\w*\[\s*$", re.MULTILINE)
# "Error: exit status 1" is no function of weight 1.
_MESSAGE = re.compile(rb"^[\w./ -]+: ", re.MULTILINE)
# The message's first field, a sample type (tag 0x0a) of a type and a unit.
_PPROF = re.compile(rb"\n(?:\0|[\1-\x16][\x08\x10])")
_BINARY = re.compile(rb"[\0-\x08\x0e-\x1a\x1c-\x1f]")


def detect(head: bytes, unpacked: bool = False) -> Format:
    """Return the format of a file that begins with ``head``.

    Only recordings and pprof's profiles are gzipped themselves; of other files that were, ``head``
    is ``unpacked`` text.
    """
    if head.startswith((b"PERFILE2", b"2ELIFREP")):
        return Format.PERF_DATA
    if head.startswith(GZIP):
        return Format.RECORDING if is_recording(head) else Format.PPROF
    if re.match(rb"MOJ[\0-\x1f]", head):
        raise UnknownFormat("it is austin's binary format: convert it with mojo2austin first")
    for magic, program in _UNPACKER_BY_FIRST_BYTES.items():
        if re.match(magic, head):
            raise UnknownFormat(f"it is compressed: unpack it with {program}, or pipe that in")
    if head.startswith(b"ustar", 257):
        raise UnknownFormat("it is an archive: unpack it with tar")
    text = head.lstrip()
    # Folded stacks may begin with a frame such as <module>, {lambda} or [unknown].
    if re.match(rb"(?i)<(\?xml|!doctype|!--|(svg|html)[\s>])", text):
        if b'class="kvtop"' in text or b"kvtop-profile" in text:
            return Format.SVG
        if b"<svg" in text:
            return Format.FLAMEGRAPH
        raise UnknownFormat("it is a page of another program: convert what that was made of")
    if re.match(rb'\{\s*("[^"]*"\s*:|\}\s*\Z)|\[\s*(\{\s*"|\]\s*\Z)', text):
        return _json(text)
    if _PPROF.match(head):
        return Format.PPROF
    # Names of PHP's anonymous classes have a zero byte.
    if 10 * len(_BINARY.findall(text)) > len(text):
        if unpacked:
            return Format.PPROF
        raise UnknownFormat(f"it is binary; kvtop reads {READABLE}")
    if _BPFTRACE.search(text):
        raise UnknownFormat("it is text of bpftrace: fold it with stackcollapse-bpftrace.pl first")
    if text.startswith(b"# ========") or _FRAME_LINE.search(text) or _PERF_LINE.search(text):
        return Format.PERF_SCRIPT
    if _is_folded(text):
        return Format.FOLDED
    if _FLAT_LINE.search(text):
        return Format.PERF_SCRIPT
    raise UnknownFormat(f"kvtop reads {READABLE}")


def _is_folded(text: bytes) -> bool:
    if b";" in text:
        # Wrong weights are reported by the reader.
        return _STACK.match(text) is not None or _FOLDED_LINE.search(text) is not None
    # Without ";" each line is one function and its weight, but other text has such lines too: all
    # lines must be so. The last one may be cut off.
    lines = text if len(text) < HEAD_SIZE // 2 else text[: text.rfind(b"\n")]
    other_lines = _FOLDED_LINE.sub(b"", _COMMENT.sub(b"", lines))
    return not other_lines.strip() and _MESSAGE.search(text) is None


def is_recording(head: bytes) -> bool:
    try:
        start = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(head, len(_RECORDING))
    except zlib.error:
        return False
    return start.startswith(_RECORDING)


def _json(text: bytes) -> Format:
    if b'"preprocessedProfileVersion"' in text:
        return Format.FIREFOX
    if b"speedscope" in text or b'"shared"' in text:
        return Format.SPEEDSCOPE
    if b'"stackTable"' in text:
        return Format.FIREFOX
    if _TRACE.search(text):
        raise UnknownFormat(OTHER_JSON)
    if text.startswith(_RECORDING):
        raise UnknownFormat("it is a recording of kvtop that was unpacked: give it as it was")
    # In large files the names of the other tables may come later than this text.
    return Format.SPEEDSCOPE
