"""Detects the format of a profile from its first bytes. The file name is never used."""

from __future__ import annotations

import io
import re
import zlib
from enum import StrEnum
from textwrap import fill

from kvtop.util.text_files import as_text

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
"""The exceptions that a reader can raise on JSON with an unexpected shape."""

_SUPPORTED_FORMATS = (
    "kvtop recordings, folded stacks (including py-spy's and austin's), perf.data, "
    "perf script output, speedscope and pprof"
)
INPUT_FORMATS_HELP = fill(
    f"Reads {_SUPPORTED_FORMATS}. The format is detected from the content, which may be gzipped. "
    "FILE may also be clickhouse://HOST/DB?service=NAME&from=1h, for data sent by "
    "kvtop watch --push.",
    96,
)
UNSUPPORTED_JSON_MESSAGE = (
    "it is JSON from another profiler, such as a Chrome trace: open it in speedscope.app and "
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
    SPEEDSCOPE = "speedscope"
    PPROF = "pprof"
    RECORDING = "recording"


class UnknownFormatError(ValueError):
    """kvtop has no reader for a file. The message says what the file is, if that is known."""


_PERF_DATA_MAGIC = b"PERFILE2", b"2ELIFREP"  # little-endian and big-endian
_RECORDING_START = b'{"kvtop-recording"'
_UNSUPPORTED_MAGIC = {
    rb"MOJ[\0-\x1f]": "it is austin's binary format: convert it with mojo2austin first",
    rb"FLR\0": "it is a Java Flight Recorder file: convert it with jfrconv -o collapsed first",
    rb"--- Execution profile ---": "it is async-profiler's summary: record with -o collapsed",
    rb"(\w+ profile: (total )?\d|--- (contention|mutex):|goroutine \d+ \[)": (
        "it is the text form of a pprof profile: fetch it without debug= in the URL"
    ),
    rb"go 1\.\d+ trace\0": "it is a Go execution trace: convert it with go tool trace -pprof",
    rb"Nettrace": "it is a .NET trace: convert it with dotnet-trace convert --format speedscope",
    rb"v8-version,\d": "it is the log of node --prof: read it with node --prof-process",
    # A marshalled dictionary that is empty, or whose first key is a tuple of three.
    rb"[{\xfb]([()\xa8\xa9]\x03|0\Z)": (
        "it is a cProfile file: open it with snakeviz or python -m pstats"
    ),
    rb"\xfd7zXZ\0": "it is compressed: decompress it with xzcat first",
    rb"\x28\xb5\x2f\xfd": "it is compressed: decompress it with zstdcat first",
    rb"BZh\d1AY&SY": "it is compressed: decompress it with bzcat first",
    rb"PK\x03\x04": "it is an archive: extract it with unzip first",
    rb"(?s).{257}ustar": "it is an archive: extract it with tar first",
}
# These two patterns are strict, because a folded stack can start with <module>, {lambda} or
# [unknown].
_MARKUP_START = re.compile(rb"(?i)<(\?xml|!doctype|!--|(svg|html)[\s>])")
_JSON_START = re.compile(rb'\{\s*("[^"]*"\s*:|\}\s*\Z)|\[\s*(\{\s*"|\]\s*\Z)')
_CPUPROFILE_KEYS = re.compile(rb'"nodes"\s*:'), re.compile(rb'"callFrame"\s*:')
_CHROME_JSON_KEY = re.compile(rb'"traceEvents"|"nodes"|"ph"\s*:\s*"')
# In Firefox's unprocessed format, megabytes of markers can precede the first stack table.
_FIREFOX_KEY = re.compile(rb'"(preprocessedProfileVersion|stackTable|markerSchema|stackwalk)"\s*:')
_ASYNC_PROFILER_HTML = re.compile(rb"async-profiler|const cpool = |<canvas id='canvas'")
_PPROF_INDEX_TITLE = b"<title>/debug/pprof/</title>"
# The tags of the fields of pprof's Profile message: the field's number, then its wire type.
_PPROF_VARINT_TAGS = frozenset(number << 3 for number in (7, 8, 9, 10, 12, 13, 14, 15))
_PPROF_DELIMITED_TAGS = frozenset(number << 3 | 2 for number in (1, 2, 3, 4, 5, 6, 11, 13))
_VARINT = re.compile(rb"[\x80-\xff]{0,9}[\0-\x7f]")
# Most pprof messages start with a sample type (tag 0x0a), which holds a type and a unit.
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
    # The head may end in the middle of a character.
    text = as_text(io.BytesIO(head), head, errors="replace").read().encode().lstrip()
    for magic, advice in _UNSUPPORTED_MAGIC.items():
        if re.match(magic, head) or re.match(magic, text):
            raise UnknownFormatError(advice)
    if _MARKUP_START.match(text):
        raise UnknownFormatError(_describe_markup(text))
    if _JSON_START.match(text):
        return _detect_json(text)
    if _PPROF_START.match(head) or _has_only_pprof_fields(head):
        return Format.PPROF
    if not _is_binary(text):
        return _detect_plain_text(text)
    if was_gzipped:
        return Format.PPROF
    raise UnknownFormatError(f"it is an unknown binary format; kvtop reads {_SUPPORTED_FORMATS}")


def is_recording(head: bytes) -> bool:
    """Return whether the first bytes of a file are those of a kvtop recording."""
    return _gunzip_start(head).startswith(_RECORDING_START)


def is_perf_data(head: bytes) -> bool:
    """Return whether the first bytes of a file are those of a perf.data, which may be gzipped."""
    return (_gunzip_start(head) or head).startswith(_PERF_DATA_MAGIC)


def _gunzip_start(head: bytes) -> bytes:
    """Return enough decompressed bytes to tell a file's format, or b"" if it is not gzip."""
    decompressor = zlib.decompressobj(zlib.MAX_WBITS | 16)  # 16 selects the gzip container.
    try:
        return decompressor.decompress(head, len(_RECORDING_START))
    except zlib.error:
        return b""


def _has_only_pprof_fields(head: bytes) -> bool:
    """Return whether the data consists of pprof's protobuf fields, in any order."""
    if _CONTROL_CHARACTER.search(head) is None:
        return False  # Several tags are letters, so a short text could pass.
    may_be_cut = len(head) >= HEAD_SIZE
    position = 0
    while position < len(head):
        tag, varint = head[position], _VARINT.match(head, position + 1)
        if tag not in _PPROF_VARINT_TAGS and tag not in _PPROF_DELIMITED_TAGS:
            return False
        if varint is None:
            return may_be_cut
        position = varint.end()
        if tag in _PPROF_DELIMITED_TAGS:
            position += sum((byte & 0x7F) << (7 * place) for place, byte in enumerate(varint[0]))
    return may_be_cut or position == len(head)


def _is_binary(data: bytes) -> bool:
    return len(_CONTROL_CHARACTER.findall(data)) > _MAX_CONTROL_CHARACTER_SHARE * len(data)


def _describe_markup(text: bytes) -> str:
    if _PPROF_INDEX_TITLE in text:
        return "it is the index of /debug/pprof/: add profile or heap to the URL"
    # Check this before SVG, because async-profiler's page contains SVG icons.
    if b"<canvas" in text and _ASYNC_PROFILER_HTML.search(text):
        return "it is async-profiler's HTML: convert it with jfrconv -o collapsed first"
    if b"<svg" in text:
        return (
            "it is an SVG image: open it in a browser, or give kvtop the recording or the folded "
            "stacks that it was drawn from"
        )
    return "it is a report from another program: open the profile it was made of"


def _detect_json(text: bytes) -> Format:
    if _FIREFOX_KEY.search(text):
        raise UnknownFormatError("it is a Firefox Profiler file: open it in profiler.firefox.com")
    if all(key.search(text) for key in _CPUPROFILE_KEYS):
        raise UnknownFormatError(
            "it is a profile of Node.js or Chrome: open it in Chrome's DevTools or speedscope.app"
        )
    if b"speedscope" in text or b'"shared"' in text:
        return Format.SPEEDSCOPE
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
