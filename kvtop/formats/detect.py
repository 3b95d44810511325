"""Detects the format of a profile from its first bytes. The file name is never used."""

from __future__ import annotations

import re
import zlib
from enum import StrEnum
from textwrap import fill

HEAD_SIZE = 1 << 16
"""The number of bytes that `detect` needs."""
GZIP_MAGIC = b"\x1f\x8b"
MALFORMED_DATA_ERRORS = (
    AttributeError,
    ArithmeticError,
    LookupError,
    RecursionError,
    TypeError,
    ValueError,
)
"""What a reader can raise while it walks through JSON that does not have the expected shape."""

_SUPPORTED_FORMATS = (
    "kvtop recordings and SVGs, folded stacks (including py-spy's and austin's), perf.data, "
    "perf script output, speedscope and Firefox Profiler JSON, pprof, and SVGs from "
    "flamegraph.pl, inferno and py-spy"
)
INPUT_FORMATS_HELP = fill(
    f"Reads {_SUPPORTED_FORMATS}. The format is detected from the content, which may be gzipped.",
    96,
)
"""A paragraph for the ``--help`` of the commands that read profiles."""
UNSUPPORTED_JSON_MESSAGE = (
    "it is JSON from another profiler, such as Chrome or Node.js: open it in speedscope.app and "
    "export it from there"
)

AUSTIN_FULL_METRICS = r",[01],-?\d+"
"""A regex for what ``austin --full`` prints after the time: an idle flag and a memory delta."""
FOLDED_WEIGHT = (
    rf"[-+]?(?:\d{{1,3}}(?:,\d{{3}})+|\d+|(?=\.\d))(?:\.\d*|{AUSTIN_FULL_METRICS})?"
    r"(?:[eE][-+]?\d{1,3})?"
)
"""A regex for the number that ends a folded line. Some tools write fractions and exponents."""


class Format(StrEnum):
    """A format that kvtop can read."""

    FOLDED = "folded"
    PERF_DATA = "perf.data"
    PERF_SCRIPT = "perf-script"
    SVG = "svg"
    """kvtop's own flamegraph, which embeds the whole profile."""
    FLAMEGRAPH = "flamegraph.pl"
    """A flamegraph from flamegraph.pl, inferno or py-spy."""
    SPEEDSCOPE = "speedscope"
    PPROF = "pprof"
    FIREFOX = "firefox"
    RECORDING = "recording"


class UnknownFormatError(ValueError):
    """kvtop has no reader for a file. The message says what the file is, if that is known."""


_PERF_DATA_MAGIC = b"PERFILE2", b"2ELIFREP"  # little-endian and big-endian
_RECORDING_START = b'{"kvtop-recording"'
_UNSUPPORTED_MAGIC = {
    rb"MOJ[\0-\x1f]": "it is austin's binary format: convert it with mojo2austin first",
    rb"\xfd7zXZ\0": "it is compressed: decompress it with xzcat first",
    rb"\x28\xb5\x2f\xfd": "it is compressed: decompress it with zstdcat first",
    rb"BZh\d1AY&SY": "it is compressed: decompress it with bzcat first",
    rb"PK\x03\x04": "it is an archive: extract it with unzip first",
    rb"(?s).{257}ustar": "it is an archive: extract it with tar first",
}
# These two are strict, because a folded stack can start with <module>, {lambda} or [unknown].
_MARKUP_START = re.compile(rb"(?i)<(\?xml|!doctype|!--|(svg|html)[\s>])")
_JSON_START = re.compile(rb'\{\s*("[^"]*"\s*:|\}\s*\Z)|\[\s*(\{\s*"|\]\s*\Z)')
_CHROME_JSON_KEY = re.compile(rb'"traceEvents"|"nodes"|"ph"\s*:\s*"')
# The first field of a pprof message is a sample type (tag 0x0a), which holds a type and a unit.
_PPROF_START = re.compile(rb"\n(?:\0|[\1-\x16][\x08\x10])")
_CONTROL_CHARACTER = re.compile(rb"[\0-\x08\x0e-\x1a\x1c-\x1f]")
_MAX_CONTROL_CHARACTER_SHARE = 0.1  # Text can have a few: PHP's anonymous classes contain a NUL.
_BPFTRACE_MAP = re.compile(rb"^@\w*\[\s*$", re.MULTILINE)

# The header of a perf script sample has a time and no semicolon: `redis-server 4211 12.345678: `.
_PERF_HEADER_LINE = re.compile(
    rb"^(?=[^;\n]*$)(?:[^\n]*?[^\w.\n-])?\d{1,12}\.\d{1,12}:(?:[^\w\n]|$)", re.MULTILINE
)
# A frame below it: `\t    81a2f0 do_idle ([kernel])`, or only the address with -F ip.
_PERF_FRAME_LINE = re.compile(
    rb"^(?:(?:\t\s*[0-9a-f]{1,16}| {2,}[0-9a-f]{4,16}) [^;\n]*|\t *[0-9a-f]{8,16}"
    # The same without indentation. Unlike a folded line, it does not end in a number.
    rb"|(?=[a-f]*\d)[0-9a-f]{6,16} [^;\n]*[^;\s\d])$",
    re.MULTILINE,
)
# A sample without a time or callers (-F comm,ip,sym -G): `redis-server  ffffffff81a2f0 do_idle`.
_PERF_FLAT_LINE = re.compile(rb"^[^;\n]* [0-9a-f]{8,16} [^\s;]", re.MULTILINE)

# `main;handle (app.py:12);json.dumps 137`
_FOLDED_LINE = re.compile(
    rb"^(?!# )[^\n]+[ \t](?:%b|\d+,\d+)\s*?$" % FOLDED_WEIGHT.encode(), re.MULTILINE
)
_FOLDED_STACK = re.compile(rb"[^;\n]+;[^\s;]")
_COMMENT_LINE = re.compile(rb"^# .*", re.MULTILINE)
# `Error: exit status 1` is a message, not a function with the weight 1.
_LOG_MESSAGE = re.compile(rb"^[\w./ -]+: ", re.MULTILINE)


def detect(head: bytes, was_gzipped: bool = False) -> Format:
    """Return the format of a file from its first `HEAD_SIZE` bytes. Raises UnknownFormatError.

    ``was_gzipped`` says that ``head`` has been decompressed already. Binary data is then taken to
    be pprof, which is the only binary format that is usually gzipped.
    """
    if head.startswith(_PERF_DATA_MAGIC):
        return Format.PERF_DATA
    if head.startswith(GZIP_MAGIC):
        return Format.RECORDING if is_recording(head) else Format.PPROF
    for magic, advice in _UNSUPPORTED_MAGIC.items():
        if re.match(magic, head):
            raise UnknownFormatError(advice)
    text = head.lstrip()
    if _MARKUP_START.match(text):
        return _detect_markup(text)
    if _JSON_START.match(text):
        return _detect_json(text)
    if _PPROF_START.match(head):
        return Format.PPROF
    if not _is_binary(text):
        return _detect_plain_text(text)
    if was_gzipped:
        return Format.PPROF
    raise UnknownFormatError(f"it is an unknown binary format; kvtop reads {_SUPPORTED_FORMATS}")


def is_recording(head: bytes) -> bool:
    """Return whether the first bytes of a file are those of a kvtop recording."""
    decompressor = zlib.decompressobj(zlib.MAX_WBITS | 16)  # 16 selects the gzip container.
    try:
        start = decompressor.decompress(head, len(_RECORDING_START))
    except zlib.error:
        return False
    return start.startswith(_RECORDING_START)


def _is_binary(data: bytes) -> bool:
    return len(_CONTROL_CHARACTER.findall(data)) > _MAX_CONTROL_CHARACTER_SHARE * len(data)


def _detect_markup(text: bytes) -> Format:
    if b'class="kvtop"' in text or b"kvtop-profile" in text:
        return Format.SVG
    if b"<svg" in text:
        return Format.FLAMEGRAPH
    raise UnknownFormatError("it is a report from another program: open the profile it was made of")


def _detect_json(text: bytes) -> Format:
    if b'"preprocessedProfileVersion"' in text:
        return Format.FIREFOX
    if b"speedscope" in text or b'"shared"' in text:
        return Format.SPEEDSCOPE
    if b'"stackTable"' in text:
        return Format.FIREFOX
    if _CHROME_JSON_KEY.search(text):
        raise UnknownFormatError(UNSUPPORTED_JSON_MESSAGE)
    if text.startswith(_RECORDING_START):
        raise UnknownFormatError("it is a decompressed kvtop recording: use the original file")
    # In a large speedscope file, the identifying keys can come after the head.
    return Format.SPEEDSCOPE


def _detect_plain_text(text: bytes) -> Format:
    if _BPFTRACE_MAP.search(text):
        raise UnknownFormatError(
            "it is bpftrace output: convert it with stackcollapse-bpftrace.pl first"
        )
    if text.startswith(b"# ========"):
        return Format.PERF_SCRIPT
    if _PERF_FRAME_LINE.search(text) or _PERF_HEADER_LINE.search(text):
        return Format.PERF_SCRIPT
    if _is_folded(text):
        return Format.FOLDED
    if _PERF_FLAT_LINE.search(text):
        return Format.PERF_SCRIPT
    raise UnknownFormatError(f"kvtop reads {_SUPPORTED_FORMATS}")


def _is_folded(text: bytes) -> bool:
    if b";" in text:
        # One stack is enough. The reader reports invalid weights, with their line numbers.
        return _FOLDED_STACK.match(text) is not None or _FOLDED_LINE.search(text) is not None
    if _LOG_MESSAGE.search(text):
        return False
    # Without semicolons, a line is just a name and a number, which ordinary text can contain too.
    # So every line has to look like that, except the last one of a large head, which may be cut.
    may_be_cut = len(text) >= HEAD_SIZE // 2
    lines = text[: text.rfind(b"\n")] if may_be_cut else text
    other_lines = _FOLDED_LINE.sub(b"", _COMMENT_LINE.sub(b"", lines))
    return not other_lines.strip()
