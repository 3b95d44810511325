"""Converts text of ``perf script`` to the one form that `ScriptParser` reads.

Users choose other fields, and terminals and editors change the white space. A sample such as::

    redis-server  4211 [001] 12.345678:     250000 cpu-clock:
            ffffffff81a2 do_idle+0x10 ([kernel.kallsyms])

becomes ``redis-server 4211/4211 12.345678: 250000 cpu-clock: ``, and its frames follow, each after
a tab. `PerfText` does this in three steps: `_clean` undoes what other programs did to the text, the
first piece shows which fields there are, and then each line is converted by itself.
"""

from __future__ import annotations

import re
from enum import Enum, auto

from kvtop.formats.perf.lines import (
    PAGE,
    FirstLine,
    frame_follows,
    from_address,
    has_time,
    have_threads,
    is_frame,
    is_tracepoint,
    only_frame,
    parse_timed,
    parse_untimed,
)
from kvtop.profile.demangle import CLONE_SUFFIX
from kvtop.profile.frames import DEMANGLED_CLONE
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

# `# hostname : box`; the value may have several lines, as a command line can.
_FACT = re.compile(rb"^# ([a-z][\w ]*): (.*?)$(?=\n#|\Z)", re.MULTILINE | re.DOTALL)
_EVENT = re.compile(r"name = ([^,]+),")
_FREQUENCY = re.compile(r"sample_freq \} = (\d+)\b.*\bfreq = 1\b")
_MAX_BYTES_OF_PREFACE = 1 << 20
# Lines outside of stacks, which have no tab; and all lines. That the patterns begin with the line
# break, and not with ^, makes them several times as fast.
_LINE = re.compile(rb"\n\n?[^\t\n][^\n]*")
_ANY_LINE = re.compile(rb"\n\n?[^\n]+")
# Lines about mappings, threads and programs, by options such as --show-mmap-events.
_RECORD = re.compile(rb"(?:.*\d: )?PERF_RECORD_[A-Z]")
# What -F +srcline and +srccode print below a frame.
_SOURCE = re.compile(rb"  (?:\S.*)?:\d+|  \S.*\[[0-9a-f]+\]|\|\d+ .*")


class _Form(Enum):
    """What stands before the stacks."""

    TIMED = auto()
    UNTIMED = auto()
    NOTHING = auto()


class PerfText:
    """Converts pieces of any size; what is returned ends in whole samples after ``end``.

    ``facts`` are the ``#`` lines by name ("hostname", "os release", "cmdline", "event"), safe to
    show. ``periods`` turns False where a sample came without its period, ``tracepoints`` True
    where one had data of a tracepoint. ``has_unknown``: whether functions without a name are
    marked ``[unknown]``, as by ``-F sym``. ``skipped`` counts the lines that belong to no sample
    and are left out, ``first_skipped`` is the first of them.
    """

    def __init__(self) -> None:
        self.facts: dict[str, str] = {}
        self.periods = True
        self.tracepoints = False
        self.has_unknown = False
        self.skipped = 0
        self.first_skipped = ""
        self._unconverted = b""
        self._form: _Form | None = None
        """None until the first sample was found."""
        self._has_threads = True
        self._has_objects = False
        self._has_padding = False
        self._line_pattern = _LINE
        self._known_threads: dict[bytes, bytes] = {}
        """The text before a time -> ``comm pid/tid``."""

    def feed(self, data: bytes) -> bytes:
        text = self._unconverted + data
        if b"\r" in text:
            text = text.replace(b"\r\n", b"\n")
        if self._form is None:
            self._has_padding = _PADDING.search(text) is not None
        if self._has_padding:
            text = _PADDING.sub(b"\n", text)
        self._has_objects = self._has_objects or b")\n" in text
        self._unconverted = text
        # Convert whole samples, which end in a blank line; keep the rest for the next piece.
        end = text.rfind(b"\n\n") + 2
        if end < 2:
            end = text.rfind(b"\n") + 1 if len(text) > 1 << 20 else 0
        if not end:
            return b""
        samples = _clean(text[:end])
        if self._form is None:
            samples = self._skip_preface(samples, is_last=len(samples) >= _MAX_BYTES_OF_PREFACE)
            if self._form is None:
                return b""  # It takes more text to recognise the fields.
        self._unconverted = text[end:]
        return self._convert(samples)

    def end(self) -> bytes:
        text, self._unconverted = self._unconverted, b""
        last = text[text.rfind(b"\n") + 1 :]
        if self._has_objects and last.startswith(b"\t") and not last.endswith(b")"):
            # The file was cut off within a name: the rest would be another function.
            self._count_skipped(last)
            text = text.rpartition(b"\n\n")[0]
        samples = _clean(text + b"\n")
        if self._form is None:
            samples = self._skip_preface(samples, is_last=True)
        return self._convert(samples) + b"\n\n"

    @property
    def timed(self) -> bool:
        """Whether samples have times; else these are all 0."""
        return self._form is _Form.TIMED

    @property
    def first_event(self) -> str:
        match = _EVENT.search(self.facts.get("event", ""))
        return match[1].strip() if match else ""

    @property
    def frequency(self) -> str:
        match = _FREQUENCY.search(self.facts.get("event", ""))
        return f"{match[1]} Hz" if match else ""

    def _skip_preface(self, text: bytes, is_last: bool) -> bytes:
        """Return the text from the first sample on, after reading the ``#`` lines before it."""
        begin = self._find_first_sample(text)
        if begin is None:
            if not is_last:
                return b""
            self._form, begin = _Form.NOTHING, len(text)
        preface = text[:begin].strip()
        for name, value in _FACT.findall(preface):
            key, fact = name.decode().strip(), value.decode(errors="replace").strip()
            if key == "cmdline":
                fact = redact.text(fact, 4096)
            self.facts.setdefault(key, safe_text(fact, 4096))
        for line in _FACT.sub(b"", preface).split(b"\n"):
            self._count_skipped(line)
        return text[begin:]

    def _find_first_sample(self, text: bytes) -> int | None:
        """Return where the first sample begins, if there is one, and set what samples look like."""
        self.has_unknown = b"[unknown]" in text
        lines = list(_ANY_LINE.finditer(text))
        if timed_lines := [line for match in lines if has_time(line := match[0].strip())]:
            self._form = _Form.TIMED
            self._has_threads = have_threads(timed_lines, text)
        else:
            self._form = _Form.UNTIMED
        first = next((match for match in lines if self._parse_first_line(match)), None)
        if first is None:
            first = next((match for match in lines if is_frame(match[0])), None)
            self._form = None if first is None else _Form.NOTHING
        if first is None:
            return None
        tabbed = (match[0] for match in lines if match[0].lstrip(b"\n").startswith(b"\t"))
        if not all(map(is_frame, tabbed)):
            self._line_pattern = _ANY_LINE
        return first.start()

    def _parse_first_line(self, match: re.Match[bytes]) -> FirstLine | None:
        if self._form is _Form.TIMED:
            return parse_timed(match[0].strip(), self._has_threads)
        return parse_untimed(match)

    def _convert(self, samples: bytes) -> bytes:
        if self._form is _Form.NOTHING:
            return self._convert_bare_stacks(samples)
        converted = self._line_pattern.sub(self._convert_line, samples)
        # Lines that were left out may leave blank lines in the middle of a stack.
        return re.sub(rb"\n{2,}(?=\t)", b"\n", converted) if b"\n\n\t" in converted else converted

    def _convert_line(self, match: re.Match[bytes]) -> bytes:
        # Most lines are of a thread that was seen before, and have all parts, such as
        # `redis-server 4211 [001]`, `12.345678:`, `250000`, `cpu-clock:`.
        parts = match[0].rsplit(None, 3)
        if len(parts) == 4 and parts[1][-1:] == parts[3][-1:] == b":":
            thread = self._known_threads.get(parts[0])
            if thread is not None:
                return b"\n\n%b %b %b %b " % (thread, *parts[1:])
        if _RECORD.match(match[0].strip()):
            return b""
        first_line = self._parse_first_line(match)
        if first_line is None:
            return self._convert_other_line(match)
        if len(parts) == 4 and first_line.period == parts[2] and first_line.event == parts[3][:-1]:
            if len(self._known_threads) > 20_000:
                self._known_threads.clear()
            self._known_threads[parts[0]] = first_line.thread
        return self._convert_first_line(first_line)

    def _convert_first_line(self, line: FirstLine) -> bytes:
        has_data = is_tracepoint(line)
        self.tracepoints = self.tracepoints or has_data
        if line.period is None:
            self.periods = False
        event, period = line.event or b"[unknown]", line.period or b"1"
        converted = b"\n\n%b %b: %b %b: " % (line.thread, line.time, period, event)
        frame = only_frame(line.rest, has_data)
        return b"%b\n\t%b" % (converted, frame) if frame else converted

    def _convert_other_line(self, match: re.Match[bytes]) -> bytes:
        line = match[0].strip(b"\n")
        if PAGE.match(line):
            return b""
        if is_frame(line):
            return b"\n\t" + line.strip()
        if _SOURCE.fullmatch(line):
            return b""
        self._count_skipped(line)
        if match[0].startswith(b"\n\n") and frame_follows(match):
            # A sample whose first line is damaged: its frames must not join the sample before.
            return b"\n\n?"
        return b""

    def _convert_bare_stacks(self, text: bytes) -> bytes:
        """Convert the text of ``-F ip,sym``: stacks with blank lines between, or a function a
        line."""
        self.periods = False
        is_flat = b"\n\n" not in text.strip(b"\n") and b"\n\t" not in text
        converted = []
        begins = True
        for line in text.split(b"\n"):
            if not line.strip():
                begins = True
            elif is_frame(line):
                converted.append(b"\n\n 0/0 0.0: 1 [unknown]: " if begins or is_flat else b"")
                converted.append(b"\n\t" + from_address(line))
                begins = False
            else:
                self._count_skipped(line)
        return b"".join(converted)

    def _count_skipped(self, line: bytes) -> None:
        if line.strip() and not line.startswith(b"#"):
            self.skipped += 1
            self.first_skipped = self.first_skipped or safe_text(
                line.strip().decode(errors="replace"), 200
            )


# Editors fill the blank lines of a text that they indent.
_PADDING = re.compile(rb"\n[ \t]++(?=\n)")
_WIDE_SPACE = re.compile(
    # In UTF-8, and the no-break space of Latin-1.
    rb"(?:\xc2\xa0|\xe2\x80[\x80-\x8a\xaf]|\xe2\x81\x9f|\xe3\x80\x80|(?<![\x80-\xff])\xa0)+"
)
# `whole_function` for a line of a stack.
_CLONE = re.compile(rf"{CLONE_SUFFIX}(?:{CLONE_SUFFIX})*(?=(?:\+0x[0-9a-f]+)?(?: \(|\n))".encode())
_DEMANGLED_CLONE = re.compile(DEMANGLED_CLONE.encode())
# A method with those that were inlined there, as perf-map-agent names them: `La;::f->Lb;::g`.
_INLINED = re.compile(rb"(\n\s*[0-9a-f]+ )(L[^\n;]+;::[^\n]*->[^\n]*)( \([^\n]*\))")
# Colours, and the code that clears the rest of a line, as grep prints them.
_COLOUR = re.compile(rb"\x1b\[[\d;]*[mK]")


def _clean(text: bytes) -> bytes:
    """Undo what editors and terminals did to white space, and bring names into their usual form."""
    if not text.isascii():
        text = _WIDE_SPACE.sub(b" ", text)
    text = _CLONE.sub(b"", text)
    if b" [clone " in text or b" (." in text:
        text = _DEMANGLED_CLONE.sub(b"", text)
    if b";::" in text:
        text = _INLINED.sub(_split_inlined, text)
    if b"\x1b[" in text:
        text = _COLOUR.sub(b"", text)
    if text.count(b"\t") > text.count(b"\n\t") + text.startswith(b"\t"):
        # perf writes no tabs within a line: an editor or terminal made them of spaces.
        text = text.expandtabs()
    if b") \n" in text:
        text = re.sub(rb"\) +\n", b")\n", text)
    return b"\n\n" + text


def _split_inlined(inlined: re.Match[bytes]) -> bytes:
    """Give each of the methods a frame of its own, the innermost first."""
    address, names, place = inlined.groups()
    return b"".join(address + name + place for name in reversed(names.split(b"->")))
