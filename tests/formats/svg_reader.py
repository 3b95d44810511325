"""Reads the profile that an SVG flamegraph embeds for its script, to check what was written."""

from __future__ import annotations

import json
from pathlib import Path

from kvtop.formats.read import open_profile
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import Profile, ProfileMeta
from kvtop.model.profile.ring import Origin
from kvtop.model.profile.stacks import StackTable


def read_svg(text: str, table: StackTable) -> tuple[dict[int, int], ProfileMeta]:
    """Return the stack counts and metadata. A differential flamegraph gives the differences."""
    _, _, rest = text.partition('<metadata id="kvtop-profile">')
    profile = json.loads(rest.partition("</metadata>")[0])
    frame_ids = [
        table.intern(Frame(symbol, object_name, FrameKind(kind), file, line))
        for symbol, object_name, kind, file, line, *_ in profile["frames"]
    ]
    weights = profile["self"]
    if profile.get("diff"):
        weights = [after - before for before, after in zip(profile["before"], weights, strict=True)]
    counts: dict[int, int] = {}
    path: list[int] = []
    for depth, frame, weight in zip(profile["depth"], profile["frame"], weights, strict=True):
        if depth:
            path[depth - 1 :] = [frame_ids[frame]]
        if weight:
            stack = table.stack_id(path)
            counts[stack] = counts.get(stack, 0) + weight
    return counts, ProfileMeta(**profile["meta"])


def open_written(name: str) -> Profile:
    """Open a profile in any format that kvtop writes, including SVG."""
    data = Path(name).read_bytes()
    if not data.startswith(b"<?xml"):
        return open_profile(name)
    table = StackTable()
    counts, meta = read_svg(data.decode(), table)
    return Profile(table, meta, {Origin(): counts})
