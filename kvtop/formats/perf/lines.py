"""Recognises the lines of ``perf script``, whatever fields were chosen with its option ``-F``.

The first line of a sample has up to five parts, each of which may be missing::

    redis-server 4211/4212 [001]  12.345678:  250000  cycles:  81a2f0 do_idle ([kernel])
    thread                        time        period  event    rest

Below it stand the frames of its stack, such as ``81a2f0 do_idle ([kernel])``. Only a sample that
was recorded without callers has its one frame in the rest of the first line.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from kvtop.events import EVENT_MODIFIERS


class FirstLine(NamedTuple):
    """The parts of a sample's first line; None for those that it does not have."""

    thread: bytes
    """Always in the form ``redis-server 4211/4212``: name, process and thread."""
    time: bytes
    period: bytes | None
    event: bytes | None
    rest: bytes


_MAX_BYTES_OF_THREAD = 256  # the regexes would take too long for longer ones
_TIMED = re.compile(rb"(?P<thread>(?:.*?\s)?)(?P<time>\d{1,12}\.\d{1,12}):(?P<others>(?: .*)?)")
_OTHERS = re.compile(
    rb"\s*(?:(?P<period>\d{1,20})(?: +|$))?(?:(?P<event>[^\s:].*?):(?= |$))?(?P<rest>.*)"
)
_PERIOD_AND_ADDRESS = re.compile(rb"\s*(\d{1,20})( {2,}[0-9a-f]{1,16} \S.*)")


def parse_timed(line: bytes, has_threads: bool) -> FirstLine | None:
    """Split a first line that has a time; None for any other line.

    ``has_threads`` says whether a number before the time is the thread's, see `have_threads`.
    """
    parts = _TIMED.fullmatch(line)
    others = parts and _OTHERS.fullmatch(parts["others"])
    if not parts or not others or len(parts["thread"].strip()) > _MAX_BYTES_OF_THREAD:
        return None
    name = parts["thread"].strip()
    thread = _thread(name) if has_threads else _thread_without_number(name)
    if thread is None:
        return None
    period, event, rest = others.groups()
    if event is None and rest:
        # The first number may be the address of the frame, and no period.
        numbers = _PERIOD_AND_ADDRESS.fullmatch(parts["others"])
        period, rest = numbers.groups() if numbers else (None, parts["others"])
    return FirstLine(thread, parts["time"], period, event, rest)


_ENDS_IN_EVENT = re.compile(rb"(?P<front>.*?)(?<!\S)(?P<event>[a-z]\S*):(?P<rest>|\s.*)")
_ENDS_IN_FRAME = re.compile(
    rb"(?P<front>.*?\S)(?P<rest>(?:\s{3,}[0-9a-f]{4,15}|\s{2,}[0-9a-f]{16}"
    # The same after white space was lost.
    rb"|\s(?=\d+[a-f]|[a-f]+\d)[0-9a-f]{8,16}) \S.*)"
)
_NUMBER_ALONE = re.compile(rb"\n\n *[0-9a-f]{1,16} *")
_ENDS_IN_NUMBER = re.compile(rb"(?P<front>.*?)(?P<number>(?:^| +)\d{1,20})")
_ENDS_IN_THREAD = re.compile(rb".*(?:\d/-?\d+|\[\d+\])")
_PERIOD_WIDTH = 11  # perf pads a period to it, with a space before; a thread is narrower


def parse_untimed(match: re.Match[bytes]) -> FirstLine | None:
    """Split a first line without a time; None for any other line.

    Such a line is known by its event or frame, or else by the lines around it. So ``match`` is the
    line where it stands in the text, with the line breaks before it.
    """
    line = match[0].strip()
    has_frame_below = frame_follows(match)
    event = None
    if parts := _ENDS_IN_EVENT.fullmatch(line):  # redis-server 4211 250000 cycles:
        front, event, rest = parts.groups()
        # `addr2line: could not read a record` is a message.
        if not (has_frame_below or _TRACEPOINT.fullmatch(event) or only_frame(rest, False)):
            return None
    elif _NUMBER_ALONE.fullmatch(match[0]) and match.string.startswith(b"\n\t", match.end()):
        front, rest = (line if line.isdigit() else b""), b""  # thread 4211, or address 7ffd12ab
    elif is_frame(match[0]):
        return None
    elif parts := _ENDS_IN_FRAME.fullmatch(line):  # redis-server 4211     81a2f0 do_idle
        front, rest = parts.groups()
    elif has_frame_below and match[0].startswith(b"\n\n"):  # redis-server 4211
        front, rest = line, b""
    else:
        return None
    front, period = front.rstrip(), None
    if len(front) > _MAX_BYTES_OF_THREAD:
        return None
    last = _ENDS_IN_NUMBER.fullmatch(front)
    if last and (len(last["number"]) >= _PERIOD_WIDTH or _ENDS_IN_THREAD.fullmatch(last["front"])):
        front, period = last["front"], last["number"].strip()
    thread = _thread(front.strip()) or _thread_without_number(front.strip())
    return None if thread is None else FirstLine(thread, b"0.0", period, event, rest)


# The letters of -F +misc, such as K for the kernel.
_MISC = rb"(?: +(?:[KUHGgMESp]{1,4}|[.a-zA-Z][.a-zA-Z\d]{3,5}))?"
_THREAD = re.compile(
    rb"(?:(?P<comm>.*?) +)?(?:(?P<pid>-?\d{1,10})/)?(?P<tid>-?\d{1,10})(?: +\[\d+\])?" + _MISC
)
_NO_NUMBER = re.compile(rb"(?P<comm>.*?)(?: *\[\d+\]" + _MISC + rb")?")
_THREAD_WIDTH = 6  # perf pads the number of a thread to it


def _thread(text: bytes) -> bytes | None:
    match = _THREAD.fullmatch(text)
    if match is None:
        return None
    # Where only the thread is printed, its process is not known.
    return b"%b %b/%b" % (match["comm"] or b"", match["pid"] or match["tid"], match["tid"])


def _thread_without_number(text: bytes) -> bytes | None:
    match = _NO_NUMBER.fullmatch(text)
    return None if match is None else b"%b 0/0" % match["comm"]


def has_time(line: bytes) -> bool:
    return _TIMED.fullmatch(line) is not None


def have_threads(timed_lines: list[bytes], text: bytes) -> bool:
    """Whether a number before the time is the thread's, and not part of a name like `worker 1`."""
    names = [parts["thread"].strip() for line in timed_lines if (parts := _TIMED.fullmatch(line))]
    threads = [match for name in names if (match := _THREAD.fullmatch(name))]
    if b"  " not in text and b"\t" not in text:
        # White space was lost, and with it the columns.
        return len(threads) == len(names)
    if len(threads) < len(names):
        threads = [m for m in threads if m["pid"] or m.end("tid") - m.end("comm") >= _THREAD_WIDTH]
    return 2 * len(threads) > len(names)


_TRACEPOINT = re.compile(rb"[\w-]+(?!%b):[\w-]+" % EVENT_MODIFIERS.pattern.encode())
# The data of a tracepoint, for events whose name lacks the subsystem.
_TRACED_DATA = re.compile(rb"\s*(?:[\w-]+[=:]|NR \d|\d+,\d+ )")


def is_tracepoint(line: FirstLine) -> bool:
    return bool(_TRACEPOINT.fullmatch(line.event or b"") or _TRACED_DATA.match(line.rest))


_FRAME = re.compile(rb"\s+[0-9a-f]{1,16}(?: .*)?|(?=[a-f]*\d)[0-9a-f]{4,16} \S.*|0 \[unknown\].*")
_FRAME_FOLLOWS = re.compile(rb"\n[ \t]*[0-9a-f]{1,16}[ \n]")
_NUMBERS = re.compile(rb"\s*[0-9a-f]{1,16}(?:\s{2,}[0-9a-f]{1,16}| [0-9a-f]{16})*\s*")
_BEFORE_FRAME = re.compile(
    rb"\s*(?:(?:[0-9a-f]{1,16} +)+(?=[0-9a-f]{1,16} [^\s(])|(?=[0-9a-f]{1,16} ))"
)
"""White space and the numbers of other fields before a frame's address: ``0`` in the text
``0 4005d0 add (/bin/x)``. What stands before `` (`` is a name, though ``add`` could be a number."""
_BEFORE_TRACED_FRAME = re.compile(rb"\s(?=[0-9a-f]{8,16} \S)")
# What -F +addr,+weight,+data_src and `perf mem` print before the address of the instruction.
_DATA_SOURCE = re.compile(rb"\|OP .{,200}\|(?:LCK|BLK)(?: +[A-Z][\w/]*)+")
# What -F +phys_addr,+data_page_size,+code_page_size print below a frame, or behind the only one.
PAGE = re.compile(rb"(?:^|(?<=\)))(?: *\d[0-9a-f]*)?(?: (?:N/A|\d+[KMG]))*$")


def is_frame(line: bytes) -> bool:
    return _FRAME.fullmatch(line.strip(b"\n")) is not None


def frame_follows(match: re.Match[bytes]) -> bool:
    return _FRAME_FOLLOWS.match(match.string, match.end()) is not None


def from_address(line: bytes) -> bytes:
    """The line of a frame without the numbers that stand before its address."""
    before = _BEFORE_FRAME.match(line)
    return line[before.end() if before else 0 :].strip()


def only_frame(rest: bytes, tracepoint: bool) -> bytes:
    """The frame in the rest of a first line; empty where there is none."""
    rest = _DATA_SOURCE.sub(b"", rest)
    if _NUMBERS.fullmatch(rest):
        return b""
    before = _BEFORE_FRAME.match(rest) or (tracepoint and _BEFORE_TRACED_FRAME.search(rest))
    if not before:
        return b""
    frame = PAGE.sub(b"", rest[before.end() :].partition(b" => ")[0].rstrip())
    # The data of a tracepoint may look like a frame, but no object follows them.
    has_object = frame.endswith(b")") and (b"(/" in frame or b"([" in frame)
    return frame if has_object or not tracepoint else b""
