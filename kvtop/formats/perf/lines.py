"""Parses single lines of ``perf script`` output, whichever fields were selected with ``-F``.

A sample starts with a header line of up to five parts, each of which may be missing::

    redis-server 4211/4212 [001]  12.345678:  250000  cycles:  81a2f0 do_idle ([kernel])
    thread                        time        period  event    rest

The frames of its stack follow, one per line. If the sample was recorded without a call graph, its
only frame is in the rest of the header instead.
"""

from __future__ import annotations

import re

from msgspec import Struct

from kvtop.model.events import EVENT_MODIFIERS

_MAX_THREAD_BYTES = 256  # On longer text the regexes would backtrack for too long.
# perf right-aligns numbers. These are the column widths, including the space before them.
_PERIOD_COLUMN_WIDTH = 11
_TID_COLUMN_WIDTH = 6


class SampleHeader(Struct, frozen=True):
    """The parts of a sample's first line. A missing part is None."""

    thread: bytes
    """The sample's thread, normalized to ``comm pid/tid``."""
    time: bytes
    period: bytes | None
    event: bytes | None
    rest: bytes


# Headers with a time

_TIMED_HEADER = re.compile(
    rb"(?P<thread>(?:.*?\s)?)(?P<time>\d{1,12}\.\d{1,12}):(?P<others>(?: .*)?)"
)
_END_OF_TIME = re.compile(rb":(?<=\d:)")
"""Rules out most frames, ten times as fast as `_TIMED_HEADER` does."""
_AFTER_TIME = re.compile(
    rb"\s*(?:(?P<period>\d{1,20})(?: +|$))?(?:(?P<event>[^\s:].*?):(?= |$))?(?P<rest>.*)"
)
_PERIOD_AND_FRAME = re.compile(rb"\s*(\d{1,20})( {2,}[0-9a-f]{1,16} \S.*)")


def has_time(line: bytes) -> bool:
    """Return whether a line contains a sample's timestamp."""
    return _END_OF_TIME.search(line) is not None and _TIMED_HEADER.fullmatch(line) is not None


def parse_timed_header(line: bytes, has_tids: bool) -> SampleHeader | None:
    """Parse a sample header that has a timestamp. Return None for any other line.

    ``has_tids`` is the result of `headers_have_tids`.
    """
    header = _TIMED_HEADER.fullmatch(line)
    if header is None:
        return None
    thread_text = header["thread"].strip()
    after_time = _AFTER_TIME.fullmatch(header["others"])
    if after_time is None or len(thread_text) > _MAX_THREAD_BYTES:
        return None
    thread = _parse_thread(thread_text) if has_tids else _parse_comm(thread_text)
    if thread is None:
        return None
    period, event, rest = after_time.groups()
    if event is None and rest:
        # Without an event after it, the first number may be the frame's address, not a period.
        fields = _PERIOD_AND_FRAME.fullmatch(header["others"])
        period, rest = fields.groups() if fields else (None, header["others"])
    return SampleHeader(thread, header["time"], period, event, rest)


def headers_have_tids(timed_lines: list[bytes], text: bytes) -> bool:
    """Return whether the number before the timestamp in sample headers is a thread ID.

    It could also be the end of a thread name, as in ``worker 1``. ``text`` is the ``perf script``
    output that the lines come from.
    """
    headers = filter(None, map(_TIMED_HEADER.fullmatch, timed_lines))
    names = [header["thread"].strip() for header in headers]
    numbered = [thread for thread in map(_THREAD.fullmatch, names) if thread]
    if len(numbered) == len(names):
        return bool(names)
    has_columns = b"  " in text or b"\t" in text
    if not has_columns:
        return False
    # Only some names end in a number. Count those whose number is laid out like a thread ID.
    with_tid = [thread for thread in numbered if thread["pid"] or _is_in_tid_column(thread)]
    return len(with_tid) > len(names) / 2


def _is_in_tid_column(thread: re.Match[bytes]) -> bool:
    return thread.end("tid") - thread.end("comm") >= _TID_COLUMN_WIDTH


# Headers without a time

_ENDS_IN_EVENT = re.compile(rb"(?P<front>.*?)(?<!\S)(?P<event>[a-z]\S*):(?P<rest>|\s.*)")
_ENDS_IN_FRAME = re.compile(
    rb"(?P<front>.*?\S)(?P<rest>(?:\s{3,}[0-9a-f]{4,15}|\s{2,}[0-9a-f]{16}"
    # The same with collapsed whitespace.
    rb"|\s(?=\d+[a-f]|[a-f]+\d)[0-9a-f]{8,16}) \S.*)"
)
_LONE_NUMBER = re.compile(rb"\n\n *[0-9a-f]{1,16} *")
_ENDS_IN_NUMBER = re.compile(rb"(?P<front>.*?)(?P<number>(?:^| +)\d{1,20})")
_ENDS_IN_TID_OR_CPU = re.compile(rb".*(?:\d/-?\d+|\[\d+\])")


def parse_untimed_header(line: re.Match[bytes]) -> SampleHeader | None:
    """Parse a sample header that has no timestamp. Return None for any other line.

    Such a header can often be recognized only by the neighboring lines. So ``line`` is a match
    within the whole text, and includes the preceding line breaks.
    """
    parts = _split_untimed_header(line)
    if parts is None:
        return None
    front, event, rest = parts
    front = front.rstrip()
    if len(front) > _MAX_THREAD_BYTES:
        return None
    thread_text, period = _split_period(front)
    thread = _parse_thread(thread_text.strip()) or _parse_comm(thread_text.strip())
    return None if thread is None else SampleHeader(thread, b"0.0", period, event, rest)


def _split_untimed_header(line: re.Match[bytes]) -> tuple[bytes, bytes | None, bytes] | None:
    """Split a sample header into (thread and period, event, rest); None for other lines."""
    text = line[0].strip()
    if parts := _ENDS_IN_EVENT.fullmatch(text):  # redis-server 4211 250000 cycles:
        front, event, rest = parts.groups()
        # A message looks the same: `addr2line: could not read first record`.
        is_sample = frame_follows(line) or _TRACEPOINT.fullmatch(event) or inline_frame(rest, False)
        return (front, event, rest) if is_sample else None
    if _LONE_NUMBER.fullmatch(line[0]) and line.string.startswith(b"\n\t", line.end()):
        # Either the thread ID 4211, or the data address 7ffd12ab.
        return (text if text.isdigit() else b""), None, b""
    if is_frame(line[0]):
        return None
    if parts := _ENDS_IN_FRAME.fullmatch(text):  # redis-server 4211     81a2f0 do_idle
        return parts["front"], None, parts["rest"]
    if line[0].startswith(b"\n\n") and frame_follows(line):  # redis-server 4211
        return text, None, b""
    return None


def _split_period(text: bytes) -> tuple[bytes, bytes | None]:
    """Split a header's text into (remaining text, sample period).

    The period is None if the text does not end in a number, or if that number is a thread ID.
    """
    parts = _ENDS_IN_NUMBER.fullmatch(text)
    if parts is None:
        return text, None
    is_in_period_column = len(parts["number"]) >= _PERIOD_COLUMN_WIDTH
    if is_in_period_column or _ENDS_IN_TID_OR_CPU.fullmatch(parts["front"]):
        return parts["front"], parts["number"].strip()
    return text, None


# Threads

# The flags of -F +misc, such as K for kernel, or a tracepoint's IRQ flags.
_FLAGS = rb"(?: +(?:[KUHGgMESp]{1,4}|[.a-zA-Z][.a-zA-Z\d]{3,5}))?"
_THREAD = re.compile(
    rb"(?:(?P<comm>.*?) +)?(?:(?P<pid>-?\d{1,10})/)?(?P<tid>-?\d{1,10})(?: +\[\d+\])?" + _FLAGS
)
_COMM = re.compile(rb"(?P<comm>.*?)(?: *\[\d+\]" + _FLAGS + rb")?")


def _parse_thread(text: bytes) -> bytes | None:
    match = _THREAD.fullmatch(text)
    if match is None:
        return None
    # If only the TID is printed, the thread is treated as a process of its own.
    return b"%b %b/%b" % (match["comm"] or b"", match["pid"] or match["tid"], match["tid"])


def _parse_comm(text: bytes) -> bytes | None:
    match = _COMM.fullmatch(text)
    return None if match is None else b"%b 0/0" % match["comm"]


# Tracepoints

_TRACEPOINT = re.compile(rb"[\w-]+(?!%b):[\w-]+" % EVENT_MODIFIERS.pattern.encode())
# Identifies a tracepoint whose name lacks the subsystem.
_TRACEPOINT_PAYLOAD = re.compile(rb"\s*(?:[\w-]+[=:]|NR \d|\d+,\d+ )")


def is_tracepoint(header: SampleHeader) -> bool:
    """Return whether a sample is from a tracepoint, in which case its header ends in a payload."""
    if _TRACEPOINT.fullmatch(header.event or b""):
        return True
    return _TRACEPOINT_PAYLOAD.match(header.rest) is not None


# Frames

_FRAME = re.compile(rb"\s+[0-9a-f]{1,16}(?: .*)?|(?=[a-f]*\d)[0-9a-f]{4,16} \S.*|0 \[unknown\].*")
_NEXT_LINE_IS_FRAME = re.compile(rb"\n[ \t]*[0-9a-f]{1,16}[ \n]")
_ONLY_NUMBERS = re.compile(rb"\s*[0-9a-f]{1,16}(?:\s{2,}[0-9a-f]{1,16}| [0-9a-f]{16})*\s*")
# The whitespace and numeric fields before a frame's address: the `0` in `0 4005d0 add (/bin/x)`.
# The word before ` (` is always the symbol, although `add` is a hexadecimal number too.
_BEFORE_ADDRESS = re.compile(
    rb"\s*(?:(?:[0-9a-f]{1,16} +)+(?=[0-9a-f]{1,16} [^\s(])|(?=[0-9a-f]{1,16} ))"
)
_BEFORE_ADDRESS_IN_PAYLOAD = re.compile(rb"\s(?=[0-9a-f]{8,16} \S)")
# What `perf mem` and -F +data_src print before the instruction's address.
_DATA_SOURCE = re.compile(rb"\|OP .{,200}\|(?:LCK|BLK)(?: +[A-Z][\w/]*)+")
PAGE_FIELDS = re.compile(rb"(?:^|(?<=\)))(?: *\d[0-9a-f]*)?(?: (?:N/A|\d+[KMG]))*$")
"""What ``-F +phys_addr,+data_page_size,+code_page_size`` prints after the last frame."""


def is_frame(line: bytes) -> bool:
    """Return whether a line is a frame of a call graph."""
    return _FRAME.fullmatch(line.strip(b"\n")) is not None


def frame_follows(line: re.Match[bytes]) -> bool:
    """Return whether the line after this one starts with an address."""
    return _NEXT_LINE_IS_FRAME.match(line.string, line.end()) is not None


def strip_leading_fields(frame_line: bytes) -> bytes:
    """Remove the numeric fields that come before a frame's address."""
    prefix = _BEFORE_ADDRESS.match(frame_line)
    return frame_line[prefix.end() if prefix else 0 :].strip()


def inline_frame(rest: bytes, in_tracepoint: bool) -> bytes:
    """Return the frame printed on a sample's header line, or empty bytes if there is none."""
    rest = _DATA_SOURCE.sub(b"", rest)
    if _ONLY_NUMBERS.fullmatch(rest):
        return b""
    prefix = _BEFORE_ADDRESS.match(rest)
    if prefix is None and in_tracepoint:
        prefix = _BEFORE_ADDRESS_IN_PAYLOAD.search(rest)
    if prefix is None:
        return b""
    frame, _, _branch_target = rest[prefix.end() :].partition(b" => ")
    frame = PAGE_FIELDS.sub(b"", frame.rstrip())
    # A tracepoint's payload can look like a frame, but only a real frame ends in an object file's
    # name.
    has_object = frame.endswith(b")") and (b"(/" in frame or b"([" in frame)
    return frame if has_object or not in_tracepoint else b""
