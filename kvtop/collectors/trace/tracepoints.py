"""Reads the layout of tracepoints: where an event's fields are in its raw data.

The files events/SYSTEM/NAME/format in tracefs (kernel documentation, trace/events.rst) have a line
for each field:

    field:sector_t sector;  offset:16;  size:8;  signed:0;
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvtop.collectors.perf.errors import tracepoints_unreadable
from kvtop.linux import tracefs

_ID = re.compile(r"^ID: (\d{1,9})$", re.MULTILINE)
_FIELD = re.compile(
    r"^\s*field:(?P<declared>[^;\n]{1,200});\s*offset:(?P<offset>\d{1,6});"
    r"\s*size:(?P<size>\d{1,6});\s*signed:(?P<signed>[01]);",
    re.MULTILINE,
)
_NAME = re.compile(r"(\w+)(?:\[\w*\])?\s*$", re.ASCII)
_CODES = {1: "b", 2: "h", 4: "i", 8: "q"}


class TracepointError(Exception):
    """A tracepoint that cannot be read; the text is one sentence with the remedy."""


@dataclass(frozen=True, slots=True)
class Field:
    offset: int
    size: int
    signed: bool


@dataclass(frozen=True, slots=True)
class TracepointFormat:
    """One tracepoint. ``id`` is the first u16 of its raw data (common_type)."""

    id: int
    fields: dict[str, Field]

    def reader(self, *names: str) -> struct.Struct:
        """Make a reader of these fields, which must be in the order of the data.

        For ``sector`` above it is ``struct.Struct("=16xQ")``. It reads text as bytes, and only the
        first element of other arrays. Raises TracepointError if a field is missing.
        """
        layout, end = "=", 0
        for name in names:
            field = self.fields.get(name)
            if field is None or field.offset < end:
                raise TracepointError(f"The kernel's tracepoints have no field {name} any more.")
            layout += f"{field.offset - end}x"
            type_code = _CODES.get(field.size)
            if type_code is None:
                # An array: all characters of a text, or the first number.
                text = f"{field.size}s"
                type_code = text if field.size % 8 or name in ("rwbs", "comm") else _CODES[8]
            layout += type_code if field.signed or type_code.endswith("s") else type_code.upper()
            end = field.offset + struct.calcsize(f"={type_code}")
        return struct.Struct(layout)


def parse_format(text: str) -> TracepointFormat | None:
    id_line = _ID.search(text)
    if id_line is None:
        return None
    fields = {}
    for match in _FIELD.finditer(text):
        name = _NAME.search(match["declared"])
        if name is not None:
            offset, size = int(match["offset"]), int(match["size"])
            fields[name[1]] = Field(offset, size, signed=match["signed"] == "1")
    return TracepointFormat(int(id_line[1]), fields)


def read_formats(events: Sequence[str]) -> dict[str, TracepointFormat]:
    """Read the formats of tracepoints such as ``block:block_rq_issue``. Raises TracepointError."""
    with tracefs.open_root() as root:
        if root is None:
            raise TracepointError(tracepoints_unreadable(mounted=False))
        return {event: _read_format(root, event) for event in events}


def _read_format(root: Path, event: str) -> TracepointFormat:
    system, _, name = event.partition(":")
    try:
        text = (root / "events" / system / name / "format").read_text(errors="replace")
    except PermissionError:
        raise TracepointError(tracepoints_unreadable(mounted=True)) from None
    except OSError:
        raise TracepointError(f"This kernel has no tracepoint {event}.") from None
    tracepoint = parse_format(text)
    if tracepoint is None:
        raise TracepointError(f"Cannot parse the kernel's format file for {event}.")
    return tracepoint
