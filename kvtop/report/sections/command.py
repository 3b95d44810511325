"""The list of where a command's run time went, for ``--once`` and for reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil

from kvtop.analysis.command.parts import InChildren, RunAccount, RunPart
from kvtop.diagnosis.messages.command import part_name
from kvtop.model.events import ThreadState
from kvtop.report.blocks import Block, Code, Table, code_columns, number_columns, text_columns
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text

_BAR_CELLS = 20
_MAX_SOURCE_LENGTH = 160
_STATE_LABELS: dict[ThreadState | None, str] = {
    ThreadState.ON_CPU: "CPU",
    ThreadState.LOCK: "lock",
    ThreadState.GIL: "GIL",
    ThreadState.CONNECTION: "pool",
    ThreadState.FILE_LOCK: "lock",
    ThreadState.TRANSACTION: "lock",
    ThreadState.DISK: "disk",
    ThreadState.UPSTREAM: "network",
    ThreadState.CHILD: "child",
    ThreadState.OUTPUT: "output",
    ThreadState.QUEUE: "queue",
    ThreadState.SLEEP: "sleep",
    ThreadState.STOPPED: "stopped",
    ThreadState.RUNNABLE: "",
    ThreadState.UNOBSERVED: "",
    None: "",
}
"""Any other state is a "wait"."""


def run_time_blocks(account: RunAccount) -> Iterator[Block]:
    """Yield the parts of the run, the headline's first, and the source line of that one."""
    rows = _rows_over_time(account) if account.is_mostly_children else _rows_by_length(account)
    bars = code_columns("When it ran" if account.is_mostly_children else "")
    yield Table([*number_columns("Wall time", ""), *bars, *text_columns("", "")], list(rows))
    if account.main_function is not None and account.source_line:
        place = f"{account.main_function.file.rpartition('/')[2]}:{account.main_function.line}"
        yield Code([f"{place}   {safe_text(account.source_line.strip(), _MAX_SOURCE_LENGTH)}"])


def _rows_by_length(account: RunAccount) -> Iterator[list[str]]:
    for part in sorted(account.parts, key=lambda part: part is not account.main_part):
        cells, half = divmod(round(2 * _BAR_CELLS * part.seconds / account.seconds), 2)
        state = _STATE_LABELS.get(part.state, "wait")
        yield [*_numbers(part, account), "█" * cells + "▌" * half, state, part_name(part)]


def _rows_over_time(account: RunAccount) -> Iterator[list[str]]:
    """Yield the main command and then the others as they started, with bars for when they ran."""
    commands = [part for part in account.parts if isinstance(part, InChildren)]
    commands.sort(key=lambda part: (part is not account.main_part, min(part.spans)))
    for command in commands:
        bar = _time_bar(command.spans, account.seconds, "█")
        yield [*_numbers(command, account), bar, "", part_name(command)]
    for part in account.parts:
        if not isinstance(part, InChildren):
            name = ": ".join(filter(None, [_STATE_LABELS.get(part.state, "wait"), part_name(part)]))
            if part.state is ThreadState.RUNNABLE:  # A command's row includes its own delay.
                name = f"{account.program} itself, {name}"
            yield [*_numbers(part, account), "", "", name]
    for command in account.in_parallel:
        name = f"in parallel, {duration_text(command.lifetime_seconds)}: {part_name(command)}"
        yield ["", "", _time_bar(command.spans, account.seconds, "░"), "", name]


def _numbers(part: RunPart, account: RunAccount) -> tuple[str, str]:
    return duration_text(part.seconds), f"{part.seconds / account.seconds:.0%}"


def _time_bar(spans: Sequence[tuple[float, float]], run_seconds: float, mark: str) -> str:
    cells_per_second = _BAR_CELLS / run_seconds
    marked: set[int] = set()
    for start, end in spans:
        marked.update(range(int(start * cells_per_second), ceil(end * cells_per_second)))
    return "".join(mark if cell in marked else "·" for cell in range(_BAR_CELLS))
