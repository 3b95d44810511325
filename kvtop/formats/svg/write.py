"""The flamegraph as one offline SVG file that can be looked at, searched, and opened again.

The file holds three things: the profile as JSON in ``<metadata>``, a script that draws it to the
size of the window and answers mouse and keys, and the boxes as plain SVG for viewers that run no
scripts (the script removes those). Nothing in it refers to anything outside.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, fields, replace
from functools import cache
from importlib.resources import files

from kvtop.formats.detect import MALFORMED_DATA_ERRORS
from kvtop.formats.svg.boxes import boxes_of, boxes_without, shade, stylesheet
from kvtop.formats.svg.static import WIDTH, Page, min_drawn_weight, static_parts
from kvtop.profile.categories import category
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.runtime_frames import is_runtime_frame
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import CallTree, Groups, call_tree
from kvtop.util.bounded import LimitError
from kvtop.util.formatting import amount
from kvtop.util.sanitize import safe_text

FORMAT = 1
_OPEN = '<metadata id="kvtop-profile">'
_CLOSE = "</metadata>"


@dataclass(frozen=True, slots=True)
class SvgMeta:
    """What the title and the footer say; texts may be hostile, empty ones are left out.

    ``frequency`` and ``window`` are texts with their units ("99 Hz", "last 30 s"); ``unit`` is
    the plural of what weights count ("samples", "ms").
    """

    title: str
    command: str = ""
    host: str = ""
    kernel: str = ""
    event: str = ""
    frequency: str = ""
    window: str = ""
    version: str = ""
    unit: str = "samples"


@dataclass(frozen=True, slots=True)
class SvgView:
    """How the page looks when it is opened.

    ``plumbing`` is what starts programs and threads and turns the event loop.
    """

    inverted: bool = False
    callers: bool = False
    show_interpreter: bool = False
    show_runtime: bool = True

    def hides(self, frame: Frame) -> bool:
        """Whether a frame is left out: its time counts for its caller."""
        if frame.kind is FrameKind.INTERPRETER:
            return not self.show_interpreter
        return not self.show_runtime and is_runtime_frame(frame)


PLAIN = SvgView()


class NotOurSvg(ValueError):
    """The file holds no profile of kvtop, or a damaged one."""


def write_svg(groups: Groups, table: StackTable, meta: SvgMeta, view: SvgView = PLAIN) -> str:
    """Write folds as an SVG file, each under a box with the group's name (none for "")."""
    safe = safe_meta(meta)
    profile = safe_frames(call_tree(groups, table))
    notes = notes_of(safe, amount(profile.total[0], safe.unit))
    min_weight = min_drawn_weight(profile.total[0])
    drawn = safe_frames(call_tree(groups, table, reverse=True)) if view.callers else profile
    left_out = [view.hides(frame) for frame in drawn.frames]
    page = Page(
        drawn.frames,
        boxes_without(left_out, drawn, min_weight)
        if any(left_out)
        else boxes_of(drawn, min_weight),
        drawn.total[0],
        title=safe.title,
        unit=safe.unit,
        notes=notes,
        inverted=view.inverted,
    )
    return document(page, profile_json(profile, safe, notes, view))


def document(page: Page, profile: Mapping[str, object]) -> str:
    size = f"{WIDTH} {page.height}"
    return "".join(
        (
            '<?xml version="1.0" encoding="UTF-8"?>\n'
            '<svg xmlns="http://www.w3.org/2000/svg" class="kvtop" version="1.1" '
            f'width="{WIDTH}" height="{page.height}" viewBox="0 0 {size}">\n',
            f"<style>\n{_resource('flamegraph.css')}{stylesheet()}</style>\n",
            _OPEN,
            _embed(profile),
            _CLOSE,
            "\n",
            *static_parts(page),
            f"<script><![CDATA[\n{_resource('flamegraph.js')}]]></script>\n</svg>\n",
        )
    )


def read_svg(text: str, table: StackTable) -> tuple[dict[int, int], SvgMeta]:
    """Read the fold and meta of a file that `write_svg` made; `NotOurSvg` says what is wrong.

    Groups come back as frames at the root of their stacks.
    """
    _, opened, rest = text.partition(_OPEN)
    body, closed, _ = rest.partition(_CLOSE)
    if not opened or not closed:
        raise NotOurSvg("not a flamegraph of kvtop: it holds no profile")
    try:
        data = json.loads(body)
        if data["version"] != FORMAT:
            raise NotOurSvg(f"made by another version of kvtop (format {data['version']!r})")
        frames = [_read_frame(row, table) for row in data["frames"]]
        meta = SvgMeta(**{f.name: safe_text(str(data["meta"][f.name])) for f in fields(SvgMeta)})
        counts: dict[int, int] = {}
        weights = data["self"]
        if diff := data.get("diff"):
            before = (round(n * diff.get("scale", 1)) for n in data["before"])
            weights = [now - was for now, was in zip(weights, before, strict=True)]
            if not any(weights) and any(data["self"]):
                raise NotOurSvg("its two sides are the same, so nothing differs")
        for path, weight in _paths(data["depth"], data["frame"], weights):
            stack = table.stack_id([frames[index] for index in path])
            counts[stack] = counts.get(stack, 0) + weight
    except (NotOurSvg, LimitError):
        raise
    except MALFORMED_DATA_ERRORS as error:
        raise NotOurSvg("the profile in this file is damaged") from error
    return counts, meta


def _read_frame(row: list[object], table: StackTable) -> int:
    symbol, source, kind, file, line = row[:5]
    if not isinstance(kind, int) or not isinstance(line, int):
        raise TypeError("kind and line are numbers")
    texts = [safe_text(str(text)) for text in (symbol, source, file)]
    return table.intern(Frame(texts[0], texts[1], FrameKind(kind), texts[2], line))


def _paths(
    depths: list[int], frames: list[int], weights: list[int]
) -> Iterator[tuple[list[int], int]]:
    """The path below the root and the own weight of every node that has one."""
    spine: list[int] = []
    for depth, frame, weight in zip(depths, frames, weights, strict=False):
        if not 0 <= depth <= len(spine) + 1 or not isinstance(weight, int):
            raise TypeError("not in depth-first order")
        if depth:
            spine[depth - 1 :] = [frame]
        else:
            spine.clear()
        if weight:
            yield spine, weight


def safe_meta(meta: SvgMeta) -> SvgMeta:
    return SvgMeta(*(safe_text(str(getattr(meta, f.name)), 400) for f in fields(SvgMeta)))


def safe_frames(profile: CallTree) -> CallTree:
    return replace(profile, frames=[_safe_frame(frame) for frame in profile.frames])


def _safe_frame(frame: Frame) -> Frame:
    texts = frame.symbol, frame.object, frame.file
    symbol, source, file = map(safe_text, texts)
    if (symbol, source, file) == texts:
        return frame
    return Frame(symbol, source, frame.kind, file, frame.line)


def profile_json(
    profile: CallTree, meta: SvgMeta, notes: list[str], view: SvgView
) -> dict[str, object]:
    """The data that the script in the page draws, and `read_svg` reads again."""
    return {
        "version": FORMAT,
        "meta": asdict(meta),
        "notes": notes,
        "view": asdict(view),
        "frames": [_frame_row(frame) for frame in profile.frames],
        "depth": profile.depth,
        "frame": profile.frame,
        "self": profile.self_weight,
    }


def _frame_row(frame: Frame) -> list[object]:
    identity = frame.symbol, frame.object, int(frame.kind), frame.file, frame.line
    return [*identity, shade(frame), int(is_runtime_frame(frame)), int(category(frame))]


def _embed(data: Mapping[str, object]) -> str:
    text = json.dumps(data, separators=(",", ":"))
    # Escaped inside JSON, so that neither an XML nor an HTML parser can end the element early.
    return text.replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")


def notes_of(meta: SvgMeta, weight: str) -> list[str]:
    measured = [weight, meta.event, meta.frequency, meta.window]
    origin = [
        f"host {meta.host}" if meta.host else "",
        f"Linux {meta.kernel}" if meta.kernel else "",
        f"kvtop {meta.version}" if meta.version else "",
    ]
    lines = [measured, [f"command: {meta.command}"] if meta.command else [], origin]
    return [line for parts in lines if (line := "  ·  ".join(filter(None, parts)))]


@cache
def _resource(name: str) -> str:
    return files("kvtop.formats.svg").joinpath(name).read_text("utf-8")
