"""The words for the requests and the elections of kvtop's own Raft store, for `cluster.rules`.

Most of this module prints the outline. It lists a request's phases in their order, and below each
phase the stalls that held it up. After a change, such as a fault, there is a column for the time
before and one for the time since. Rows are matched across the columns by their path, which is shown
on the right:

    4 ms → 40 ms  mean Put before → after ...            ()
    1 ms →  1 ms  ├ reaching the leader and queuing      (TO_LEADER,)
    2 ms → 38 ms  ├ replication to a majority            (REPLICATION,)
    1 ms → 37 ms  │ ├ fdatasync on node2                 (REPLICATION, DISK)
    1 ms →  1 ms  │ └ AppendEntries and its reply        (REPLICATION, None)
    1 ms →  1 ms  └ apply and reply                      (APPLY,)

In a path, None stands for the time of a phase that no stall explains.

``is_tail`` selects the mean of the slowest requests instead of the mean of all.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.outline.tree import MAX_PARTS, MIN_SHARE_OF_PART
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.requests.stages import STORE_PHASES, Phase
from kvtop.analysis.requests.table import Row
from kvtop.diagnosis.cluster.store import (
    ElectionCost,
    MainStall,
    SaturatedHost,
    StoreState,
    StoreTimes,
    main_function_of,
    operations,
)
from kvtop.diagnosis.model import OutlineRow
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_location, optional
from kvtop.diagnosis.wording.rows import reason_phrase, row_title, stall_phrase
from kvtop.model.events import StallCause, StallKind, ThreadState
from kvtop.model.state.leadership import Election
from kvtop.util.formatting import duration_text, plural, rounded_number, slowest_text
from kvtop.util.sanitize import safe_text

_EXCEPTIONAL_PHASES = Phase.BACKLOG, Phase.NO_LEADER, Phase.RETRY, Phase.UNKNOWN
"""The request phases that most requests skip. They are shown only if they take much time."""
_STEPS_OF_REPLICATION = StallCause.HEARTBEAT, ThreadState.DISK, None
"""The sub-rows of the replication phase that are shown however short, if space allows. None is the
round trip's key.
"""
_ROWS_OF_SYNC = (Phase.REPLICATION, ThreadState.DISK), (ThreadState.DISK,)
"""The keys of the fdatasync rows in the latency breakdown. These rows also show the writes per
sync."""
_ADVICE: dict[StallKind, str] = {
    ThreadState.DISK: "use a faster disk, or find out what else writes to it",
    ThreadState.RUNNABLE: "stop other programs, or add CPUs; kvtop -a lists them",
    StallCause.APPLY: "make commands cheaper to apply: each one delays all others",
    StallCause.HEARTBEAT: "replicate at once, or shorten the heartbeat",
    StallCause.NETWORK: "run ss -ti to see which connections retransmit",
}


def latencies_text(traffic: Traffic) -> str:
    """Return the mean latencies as text, such as ``A Put takes 3.4 ms, a Get 1.1 ms``."""
    first, *others = operations(traffic)
    rest = (f", a {route.name} {duration_text(route.mean)}" for route in others)
    return f"A {first.name} takes {duration_text(first.mean)}{''.join(rest)}"


def slow_headline(
    times: StoreTimes, is_tail: bool, cause: MainStall | SaturatedHost | None, slowed_by: str
) -> str:
    """Return a headline that says how slow a Put or Get is, and why.

    Without a ``cause``, the headline names the largest phase. ``slowed_by`` is the name of the
    fault or load change that clearly slowed requests, or "".
    """
    table, name = times.table, times.route.name
    title = f"A {name} takes {duration_text(times.route.mean)}"
    if is_tail:
        title = f"The slowest {name}s take {duration_text(table.total.slowest)}"
    if isinstance(cause, SaturatedHost):
        title += optional(" since ", slowed_by)
        used = f"{title}; other programs use {cause.cores_of_others:.1f} of {cause.cpus} CPUs"
        return used + optional(" (", cause.busiest_other, ")")
    if cause is None:
        # A client's backlog is only a consequence of its other requests being slow.
        own = [row for row in table.rows if row.phase is not Phase.BACKLOG] or table.rows
        largest = (max(rows, key=lambda row: row.times.of(is_tail)) for rows in (table.rows, own))
        part = ", ".join(
            f"{percent(row.times.of(is_tail) / table.total.of(is_tail))} {row_title(row)}"
            for row in dict.fromkeys(largest)
        )
        return (
            f"{title} since {slowed_by}: {part}" if slowed_by else f"{title}: {part}; cause unknown"
        )
    place = f", mostly in {function_location(cause.function)}" if cause.function else ""
    return f"{title}: {percent(cause.share)} {stall_phrase(cause.kind, cause.process)}{place}"


def stall_advice(kind: StallKind) -> str:
    """Return advice for fixing a kind of stall, or "" if there is none."""
    return _ADVICE.get(kind, "")


class _Line(Struct, frozen=True):
    text: str
    seconds: float
    function: AppFunction | None = None
    state: ThreadState | None = None


_Lines = dict[tuple[Hashable, ...], _Line]
"""The rows of a latency breakdown for one time range, keyed by path.

The path is () for the total, (phase,) or (stall,) for a row, and (phase, stall) below a phase.
"""


def operation_rows(
    store: StoreState, is_tail: bool = False, blamed: StallKind | None = None
) -> tuple[OutlineRow, ...]:
    """Return a row for each phase of an operation, with its time before and since the last change.

    A stall can delay every phase. The ``blamed`` stall is moved out of the phases into its own row
    at the top, so that this row matches the share in the headline.
    """
    times, comparison = store.times, store.comparison
    if times is None and comparison is None:
        return ()
    before = comparison.before if comparison else None
    columns = [period for period in (before, times) if period is not None]
    if is_tail:
        columns = columns[-1:]  # The tails of two periods cannot be compared fairly.
    lines = [_lines_of(period, is_tail) for period in columns]
    if blamed is not None:
        lines = [_with_own_row(blamed, column) for column in lines]
    paths = _shown_paths(lines)
    amounts = [[duration_text(_seconds(column, path)) for path in paths] for column in lines]
    widths = [max(map(len, column)) for column in amounts]
    rows = []
    for index, path in enumerate(paths):
        line = next(column[path] for column in reversed(lines) if path in column)
        seconds = _seconds(lines[-1], path)
        cells = (column[index].rjust(width) for column, width in zip(amounts, widths, strict=True))
        texts = [line.text] if path else _total_texts(store, columns, is_tail)
        if path in _ROWS_OF_SYNC and (sharing := _sharing_text(columns)):
            texts.insert(0, f"{line.text}; {sharing}")
        rows.append(
            OutlineRow(
                " → ".join(cells).lstrip(),
                _branch(path, paths[index + 1 :]),
                tuple(map(safe_text, texts)),
                line.function,
                seconds / lines[-1][()].seconds,
                seconds,
                _seconds(lines[0], path) if len(lines) > 1 else None,
                is_rest=path == (Phase.REPLICATION, None),
                state=line.state,
                stall=blamed if path == (blamed,) else None,
            )
        )
    return tuple(rows)


def _sharing_text(columns: Sequence[StoreTimes]) -> str:
    """Return the group commit batch size, such as ``12 → 1 writes per sync``; "" if unknown."""
    counts = [times.writes_per_sync for times in columns if times.writes_per_sync]
    if len(counts) < len(columns):
        return ""
    text = " → ".join(rounded_number(round(count, 1)) for count in counts)
    return f"{text} {'write' if text == '1' else 'writes'} per sync"


def _lines_of(times: StoreTimes, is_tail: bool) -> _Lines:
    table = times.table
    lines: _Lines = {(): _Line("", table.total.slowest if is_tail else times.route.mean)}
    for row in table.rows:
        lines[row.phase,] = _Line(row_title(row), row.times.of(is_tail))
        lines.update(_parts_of(row, is_tail))
    return lines


def _with_own_row(stall: StallKind, lines: _Lines) -> _Lines:
    """Return ``lines`` with a stall's time moved out of the request phases into its own row."""
    parts = {path: line for path, line in lines.items() if path[1:] == (stall,)}
    others = {path: line for path, line in lines.items() if path not in parts}
    for (phase, _), part in parts.items():
        whole = others[phase,]
        others[phase,] = replace(whole, seconds=max(0.0, whole.seconds - part.seconds))
    if parts:
        largest = max(parts.values(), key=lambda part: part.seconds)
        others[stall,] = replace(largest, seconds=sum(part.seconds for part in parts.values()))
    return others


def _parts_of(row: Row, is_tail: bool) -> _Lines:
    lines: _Lines = {}
    for reason in row.reasons:
        if row.has_part_for(reason):
            text, function = reason_phrase(row, reason), main_function_of(reason)
            text += f", mostly in {function_location(function)}" if function else ""
            lines[row.phase, reason.stall] = _Line(
                text, reason.times.of(is_tail), function, reason.state
            )
    return lines


def _seconds(lines: _Lines, path: tuple[Hashable, ...]) -> float:
    return lines[path].seconds if path in lines else 0.0


def _in_order(columns: Sequence[_Lines]) -> Iterator[tuple[Hashable, ...]]:
    paths = dict.fromkeys(path for lines in columns for path in lines)
    yield ()
    yield from (path for path in paths if path and not isinstance(path[0], Phase))
    for phase in (*STORE_PHASES, Phase.UNKNOWN):
        own = (path for path in paths if path[:1] == (phase,))
        # The order of the parts is fixed too, so that none jumps on a live screen.
        yield from sorted(own, key=lambda path: (len(path), path[-1] is None, str(path[-1])))


def _shown_paths(columns: Sequence[_Lines]) -> list[tuple[Hashable, ...]]:
    """Return the keys of the rows to show, dropping the smallest sub-rows if space is short.

    The rows of whole phases are not dropped for space, because a request has at most seven phases.
    """

    def share(path: tuple[Hashable, ...]) -> float:
        return max(_seconds(lines, path) / lines[()].seconds for lines in columns)

    paths = [
        path for path in _in_order(columns) if any(_is_shown(path, lines) for lines in columns)
    ]
    parts = sorted((path for path in paths if len(path) > 1), key=share)
    hidden = parts[: max(0, len(paths) - 1 - MAX_PARTS)]
    return [path for path in paths if path not in hidden]


def _is_shown(path: tuple[Hashable, ...], lines: _Lines) -> bool:
    if not path or (len(path) == 1 and path[0] not in _EXCEPTIONAL_PHASES):
        return True
    is_essential = path[0] is Phase.REPLICATION and path[-1] in _STEPS_OF_REPLICATION
    min_seconds = MIN_SHARE_OF_PART * lines[()].seconds
    if is_essential or _seconds(lines, path) >= min_seconds:
        return True
    # If the small phases together would leave a large gap, the largest of them is shown.
    phases = {key: line.seconds for key, line in lines.items() if len(key) == 1}
    small = [key for key in phases if key[0] in _EXCEPTIONAL_PHASES and phases[key] < min_seconds]
    gap = lines[()].seconds - sum(phases[key] for key in phases if key not in small)
    return gap >= min_seconds and path == max(small, key=phases.__getitem__, default=None)


def _branch(path: tuple[Hashable, ...], later: Sequence[tuple[Hashable, ...]]) -> str:
    has_more_phases = any(len(later_path) == 1 for later_path in later)
    if not path:
        return ""
    if len(path) == 1:
        return "├ " if has_more_phases else "└ "
    has_more_parts = bool(later) and later[0][0] == path[0]
    return ("│ " if has_more_phases else "  ") + ("├ " if has_more_parts else "└ ")


def _total_texts(store: StoreState, columns: Sequence[StoreTimes], is_tail: bool) -> list[str]:
    last = columns[-1]
    mean = f"mean {last.route.name}"
    if is_tail:
        tail = f"mean of the {slowest_text(last.table.slowest_share)}"
        if store.comparison is None:
            return [tail]
        return [f"{tail} {'since' if store.times else 'before'} {store.comparison.cause}", tail]
    if store.comparison is None:
        return [mean]
    if store.times is None:
        return [f"{mean} before {store.comparison.cause}"]
    rates = " → ".join(rounded_number(times.traffic.total.rate) for times in columns)
    titles = f"{mean} before → after {store.comparison.cause}", f"{mean} before → after"
    return [f"{title}; {rates} ops/s" for title in titles]


def change_sentence(store: StoreState) -> str:
    """Return a sentence comparing latency before and after the last fault or load change."""
    if store.times is None or store.comparison is None:
        return ""
    route, before = store.times.route, duration_text(store.comparison.before.route.mean)
    cause, since = store.comparison.cause, duration_text(route.mean)
    return f"A {route.name} took {before} before {cause}, and {since} since."


def election_rows(election: Election, longest_timeout: float) -> tuple[OutlineRow, ...]:
    """Return a breakdown of an election's duration, or () if its exact times are unknown."""
    leaderless, campaign = election.leaderless_seconds, election.campaign_seconds
    if not election.is_exact or leaderless is None or campaign is None or campaign > leaderless:
        return ()
    waiting = f"until {election.leader}'s election timeout"
    if leaderless - campaign > longest_timeout:  # A vote was split, or there was no quorum.
        waiting = f"until {election.leader}'s successful campaign: more than one timeout"
    rows = (
        (leaderless, "", "from the loss of the leader to the election"),
        (leaderless - campaign, "├ ", waiting),
        (campaign, "└ ", "pre-vote and vote"),
    )
    return tuple(
        OutlineRow(
            duration_text(seconds), branch, (safe_text(text),), None, seconds / leaderless, seconds
        )
        for seconds, branch, text in rows
    )


def first_commit_sentence(election: Election) -> str:
    """Return a sentence on the new leader's time to its first commit, or "" if unknown."""
    if election.first_commit_seconds is None:
        return ""
    duration = duration_text(election.first_commit_seconds)
    return f"{safe_text(election.leader)}'s first commit took another {duration}."


def cost_sentences(cost: ElectionCost | None) -> str:
    """Return sentences on how many requests an election delayed or caused to fail."""
    if cost is None:
        return ""
    if not cost.waited:
        return f"{plural(cost.failed, 'request')} failed."
    waited = f"{plural(cost.waited, 'request')} took over {duration_text(cost.min_seconds)}"
    failed = f"{cost.failed:,} failed" if cost.failed else "None failed"
    return f"{waited}, the longest {duration_text(cost.longest)}. {failed}."
