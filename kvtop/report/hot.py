"""Sections of a report on the CPU time: functions, layers, findings, the slowest request."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, sqrt

from kvtop.analysis.app_frames import AppStacks
from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.diagnosis.diagnoser import Diagnoser
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.diagnosis.model import Diagnosis
from kvtop.diagnosis.profile_only import diagnose_profile
from kvtop.events import Role
from kvtop.formats.waterfall import lines
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Hotspot, hotspots
from kvtop.profile.layers import Layers
from kvtop.profile.ring import GroupKey, SampleFilter, group_counts
from kvtop.profile.scope import WHOLE_RUN
from kvtop.report.blocks import Block, Code, Table, Text
from kvtop.report.source import ReportInput
from kvtop.util.formatting import amount, integer_text, percent_text

MAX_FUNCTIONS = 15
_ROLES = (
    ("nodes", (Role.LEADER, Role.FOLLOWER, Role.CANDIDATE, Role.UNKNOWN)),
    ("leader", (Role.LEADER,)),
    ("followers", (Role.FOLLOWER,)),
    ("clients", (Role.CLIENT,)),
)


def folds_by_role(material: ReportInput) -> dict[str, dict[int, int]]:
    """Samples by stack, for each table of functions: one for each role of a cluster, else one for
    the whole program and one for each of its large processes."""
    groups = {name: dict(counts) for name, counts in material.groups.items()}
    folds = {"all": dict(material.counts)}
    if material.recorded is not None:
        ring, spied = material.recorded.state.ring, material.recorded.state.runtime_samples
        roles = {
            name: counts
            for name, members in _ROLES
            if (counts := merged_stacks(ring, spied, SampleFilter(roles=frozenset(members))).counts)
        }
        if "leader" in roles or "followers" in roles:
            return roles
        named = merged_stacks(ring, spied)
        folds = {"all": named.counts}
        groups = group_counts(named.threads, GroupKey.LABEL)
    min_weight = 0.05 * sum(folds["all"].values())
    large = {name: fold for name, fold in groups.items() if sum(fold.values()) >= min_weight}
    return folds | large if 1 < len(large) <= 8 else folds


def hot_blocks(material: ReportInput) -> tuple[Block, ...]:
    """Tables of functions by the time they ran themselves; the last one has libraries as well."""
    text = (
        "Self is where the function ran itself or had libraries, the interpreter or the kernel "
        "run for it, total where it was anywhere on the stack"
    )
    if material.unit == "samples":
        text += ". ± is the error of sampling (95 %) of self"
    blocks: list[Block] = [Text(f"{text}.", quiet=True)]
    own = AppStacks(material.table)
    for name, counts in folds_by_role(material).items():
        total = sum(counts.values())
        blocks.append(function_table(material, name, own.hotspots(counts), total))
    spots = hotspots(material.table, material.counts)
    name = "everything: libraries, C, kernel, interpreter"
    blocks.append(function_table(material, name, spots, sum(material.counts.values())))
    return tuple(blocks)


def function_table(material: ReportInput, name: str, spots: Sequence[Hotspot], total: int) -> Table:
    """``total`` has what is in no function as well, such as idle time."""
    unit = material.unit
    sampled = unit == "samples"
    rows = []
    for spot in spots[:MAX_FUNCTIONS]:
        frame = material.table.display_frame(spot.frame)
        if spot.self_weight < 0.005 * total:
            break
        share = spot.self_weight / total
        error = (f"±{100 * margin(share, total):.1f}",) if sampled else ()
        rows.append(
            (
                percent_text(share),
                *error,
                percent_text(spot.total / total),
                integer_text(spot.self_weight) if sampled else amount(spot.self_weight, unit),
                frame.symbol,
                place(frame),
            )
        )
    figures = ("Self", "±", "Total", "Samples") if sampled else ("Self", "Total", "Weight")
    head = (*figures, "Function", "Where")
    align = "rrrrcc" if sampled else "rrrcc"
    return Table(head, align, tuple(rows), f"{name}: {amount(total, unit)}")


def margin(share: float, samples: int) -> float:
    """Half the width of the 95 % interval of a share (0..1) of so many samples."""
    return 1.96 * sqrt(share * (1 - share) / samples) if samples else 0.0


def place(frame: Frame) -> str:
    if frame.file and frame.line:
        return f"{frame.object}:{frame.line}"
    return frame.object


def layer_blocks(material: ReportInput) -> tuple[Block, ...]:
    """The kinds of work that the CPU was used for, of each group that has functions."""
    layers = Layers(material.table, material.rules)
    groups = {name: layers.split(fold) for name, fold in folds_by_role(material).items() if fold}
    if not groups:
        return ()
    first = next(iter(groups.values()))
    rows = [
        (name, *(percent_text(weights.share(name)) for weights in groups.values()))
        for name in sorted(layers.names, key=first.share, reverse=True)
        if any(weights.share(name) for weights in groups.values())
    ]
    rows.append(("all", *(f"{weights.total:,}" for weights in groups.values())))
    # Other weights, such as bytes, are no CPU time.
    shares = "Shares of the CPU" if material.unit == "samples" else "Shares"
    caption = f"{shares}; the last row has the {material.unit}"
    text = Text(
        "Each stack is in exactly one layer: of the first frame, from the one that ran towards "
        "its caller, that a rule knows.",
        quiet=True,
    )
    return text, Table(("Layer", *groups), "l" + "r" * len(groups), tuple(rows), caption)


def diagnosis_of(material: ReportInput) -> Diagnosis:
    """Diagnose a whole recording, or else a file that has only stacks."""
    recorded = material.recorded
    if recorded is not None and recorded.state.activity.machine:
        return Diagnoser(recorded.state, is_final=True).diagnosis(WHOLE_RUN)
    return diagnose_profile(material.table, material.counts, material.unit)


def request_blocks(material: ReportInput) -> tuple[Block, ...]:
    """The worst request as a waterfall, with the sentence on all slow ones if there is one."""
    if material.recorded is None:
        return ()
    state = material.recorded.state
    slow = explain_slow_requests(state, -inf, inf)
    if not slow.requests:
        return ()
    message = describe_explanation(slow)
    return Text(f"{message.headline}. {message.detail}".rstrip()), Code(
        tuple(lines(slow.requests[0]))
    )
