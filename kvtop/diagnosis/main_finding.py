"""Writes the main finding, which says where the time goes.

The finding names the `Cause` of a `Subject` by a short call path (a `Place`). Each kind of subject
has its own form of headline:

    a command's run      report.py took 3.2 s: 2.1 s in build_csv (report.py:17)
    a slow route         GET /orders takes 140 ms: 80% in build_csv (shop.py:17)
    the program's work   build_csv (slow.py:17) uses 57% of CPU time

Two clauses may follow, after semicolons: what the other side of a wait did ("the holder sleeps"),
and the label of a rule that recognized the work ("N+1 queries").

`rule_runner` and `summary` call this module every few seconds, and keep the `CauseDescription`. It
is formatted on each screen refresh, with the numbers that the panes then show.

A cause's ``row`` is a row of the route's latency table, not of the printed outline. The row's
``hops`` are the calls to other servers in which its time is spent. The cause's ``reason`` is the
main activity, during that time, of the thread that the requests ultimately depend on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.command.time_breakdown import MIN_NOTABLE_SECONDS, RunAccount
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.tables import program_functions
from kvtop.analysis.outline.call_paths import is_call, path_as_in_perf_top
from kvtop.analysis.outline.model import (
    IMPORTING,
    InChildren,
    Outline,
    Part,
    walk,
)
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN, MIN_SHARE_OF_END, MIN_SHARE_OF_PART
from kvtop.analysis.requests.observed import UNNAMED_PROCESS
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.stacks.runtime_threads import OWN_THREADS
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.decision_table import ratio
from kvtop.diagnosis.finding_templates import FindingTemplate, Panes
from kvtop.diagnosis.label_rules import FLAT_PROFILE, SLOW_ENDPOINT, UNLABELED, LabelRule
from kvtop.diagnosis.metrics import command_name
from kvtop.diagnosis.model import Finding, Kind, OutlineRow, Severity, View
from kvtop.diagnosis.other_side import other_side, wait_in, waits_for_tick
from kvtop.diagnosis.places import Place, shares_in
from kvtop.diagnosis.pool_callers import pool_callers
from kvtop.diagnosis.subjects import Subject
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.waiters import Wait
from kvtop.diagnosis.wording.command import MAX_COMMAND_LENGTH, commands_text
from kvtop.diagnosis.wording.headlines import (
    Clause,
    path_text,
    route_title,
    run_title,
    spread_run,
    total_text,
)
from kvtop.diagnosis.wording.outline import Locate, OutlineWriter, without_ambiguous_line
from kvtop.diagnosis.wording.phrases import (
    NOTHING_STANDS_OUT,
    UNPARSED_DETAIL,
    activity,
    join_sentences,
    optional,
    waiting_text,
)
from kvtop.diagnosis.wording.rows import MAX_REQUEST_LENGTH, call_phrase
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_placeholder
from kvtop.model.profile.frames import UNSAMPLED_KERNEL, Frame
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import duration_text
from kvtop.util.sanitize import safe_text

MIN_SAMPLES_FOR_SHARE = 20
"""Minimum number of samples needed to print a percentage. With fewer, one stray sample moves it by
over five points."""
_MAX_STATEMENT_LENGTH = 46
_MAX_DIFFERENCE_OF_SAME_TIME = 0.03
"""Relative tolerance within which two times count as equal. A few stray samples, such as those with
truncated stacks, cause differences this large."""


class CauseDescription(Struct, frozen=True):
    """The facts that a headline states about the cause of a slowdown.

    It must not refer to the `Snapshot` of measurements, because it is kept after the analysis has
    ended.
    """

    subject: Subject
    part: Part | None = None
    """The dominant node of the time breakdown tree, or None if the time is spread out."""
    weight: float = 0.0
    """The total time of the stacks in `place`, in the unit of the time breakdown. `place.shares`
    are fractions of this total. The total may exceed the time of `part`, because the callers in the
    call path may also spend time elsewhere.
    """
    wait: Wait = Wait(ThreadState.ON_CPU)
    place: Place | None = None
    who: str = ""
    """The name that the headline blames when no function is known: a kind of code, a process or an
    SQL statement."""
    activity_clause: Clause = Clause("")
    """The clause that says how and where the time is spent. Only headlines about a finished command
    or about requests use it.
    """
    other_side: Clause | None = None
    """The clause that says what the awaited thread, lock holder, server or child process was
    doing.
    """
    work_label: str = ""
    """The name of the recognized kind of work, such as "N+1 queries", or ""."""
    is_queued: bool = False
    """Whether the cause is requests waiting in a queue. If so, `activity_clause` says what the
    worker did meanwhile."""
    runner_up: CauseDescription | None = None
    """A second cause with nearly as much time."""
    pool_callers: Place | None = None
    """The code that waits for the work, if a pool's workers do it."""
    file: str = ""
    """The file that is written only during the slowest requests, or ""."""

    def template(
        self, finding: Finding, headline: Callable[[Panes], str] | None = None
    ) -> FindingTemplate:
        """Return a template that fills in ``finding`` with this cause's current numbers.

        ``headline`` overrides the default headline.
        """
        cause = self.cause if self.part is not None else None
        return FindingTemplate(finding, headline or self.headline, self.outline, self.place, cause)

    def headline(self, panes: Panes) -> str:
        """Return the headline: where the time goes, who was waited for, and the kind of work."""
        run, route = self.subject.run, self.subject.route
        if run is not None:
            main_clause = self._run_headline(run, panes)
        elif route is not None:
            main_clause = self._route_headline(route, panes)
        else:
            main_clause = self._work_headline(panes)
        return self._with_other_clauses(main_clause, panes)

    def cause(self, panes: Panes) -> str:
        """Return the headline without its leading run time or request latency."""
        if self.subject.is_of_requests:
            main_clause = self._route_and_share(panes)
        elif self.subject.run is not None:
            main_clause = self._time_and_activity(panes)
        else:
            main_clause = self._work_headline(panes)
        return self._with_other_clauses(main_clause, panes)

    def _with_other_clauses(self, main_clause: str, panes: Panes) -> str:
        other_side = self.other_side.brief_text(panes.locate) if self.other_side else ""
        callers = path_text(self.pool_callers, panes.locate) if self.pool_callers else ""
        clauses = (
            main_clause,
            other_side,
            optional("the pool works mostly for ", callers),
            self.work_label,
            optional("writing ", self.file),
        )
        text = "; ".join(filter(None, clauses))
        return text + self._runner_up_sentence(panes)

    def _runner_up_sentence(self, panes: Panes) -> str:
        """Return a sentence about the second-largest cause, or "" if there is none.

        An example is ``. Another 40% sleeping in fetch (shop.py:12)``.
        """
        second = self.runner_up
        if second is None:
            return ""
        if self.subject.is_of_requests:
            return f". Another {second._share_and_activity(panes)}"
        if self.subject.run is not None:
            return f". Another {second._time_and_activity(panes)}"
        return f". {second._work_headline(panes)}"

    def _route_and_share(self, panes: Panes) -> str:
        assert self.subject.route is not None
        name = shorten_request(self.subject.route.name, MAX_REQUEST_LENGTH)
        if self.subject.route.is_tail:
            name = f"Slowest requests of {name}" if name else "Slowest requests"
        return f"{name or 'Mean request'}: {self._share_and_activity(panes)}"

    def outline(self, panes: Panes, headline: str) -> tuple[OutlineRow, ...]:
        """Return the rows of the time breakdown shown below a headline."""
        subject = self.subject
        places = filter(None, (self.place, self.other_side.place if self.other_side else None))
        named = frozenset(function.frame for place in places for function in place.functions)
        if subject.run is not None:
            if subject.run.seconds < MIN_NOTABLE_SECONDS:
                return ()
            return replace(_writer(subject, panes.locate), culprits=named).rows("")
        if subject.is_of_requests:
            return route_rows(subject, panes, headline, named)
        if self.wait.state is not ThreadState.ON_CPU:
            writer = OutlineWriter(panes.active_outline(), panes.locate, culprits=named)
            return writer.rows("active time")
        return _cpu_rows(panes, headline, named)

    def _run_headline(self, run: RunAccount, panes: Panes) -> str:
        """Return a finished command's headline."""
        if self.part is None:
            return spread_run(run)
        text = f"{run_title(run)}: {self._time_and_activity(panes)}"
        if run.run_queue_seconds > self.part.weight:
            return f"{text}, {duration_text(run.run_queue_seconds)} without a CPU"
        return text

    def _time_and_activity(self, panes: Panes) -> str:
        seconds, what = self._seconds_and_activity(panes)
        return f"{duration_text(seconds)} {what}"

    def _route_headline(self, route: SlowRoute, panes: Panes) -> str:
        """Return a slow route's headline."""
        route = route.with_latency_in(panes.traffic) if panes.traffic else route
        if not self.subject.is_of_requests:
            # Only the program's overall work is known. That work may be for other routes, so it
            # gets a sentence of its own.
            is_unknown = route.row.phase is Phase.UNKNOWN and not route.row.is_of_goroutines
            names_work = self.part is not None or self.work_label
            doubt = " for an unknown reason" if is_unknown and not names_work else ""
            return f"{route_title(route)}{doubt}. {self._work_headline(panes)}"
        return f"{route_title(route.with_mean())}: {self._share_and_activity(panes)}"

    def _share_and_activity(self, panes: Panes) -> str:
        outline, (seconds, what) = self.subject.outline, self._seconds_and_activity(panes)
        share = percent(seconds / outline.total)
        if self.is_queued and self.part is not None:
            queued = percent(self.part.weight / outline.total)
            is_all = self.part.weight - seconds <= _MAX_DIFFERENCE_OF_SAME_TIME * outline.total
            share = f"{share} queued" if is_all else f"{queued} queued, {share}"
        text = f"{share} {what}"
        starved = 1 - outline.working / outline.total
        if starved > 1 / 2 and self.wait.state is not ThreadState.RUNNABLE:
            text = f"{percent(starved)} waiting for a CPU, {text}"
        return text

    def _seconds_and_activity(self, panes: Panes) -> tuple[float, str]:
        part, clause = self.part, self.activity_clause
        assert part is not None
        if (place := clause.place) is None:
            return part.weight, clause.activity

        def locate(function: AppFunction, stacks: Mapping[int, int]) -> AppFunction:
            return without_ambiguous_line(part, panes.locate(function, stacks))

        weights = [self.weight * share for share in place.shares]
        if quote := _quote_row(self.subject.outline, place, weights, locate):
            return quote.weight, f"{clause.activity}{clause.link}{quote.path}{quote.rest}".lstrip()
        return weights[-1], f"{clause.activity}{clause.link}{path_text(place, locate)}".lstrip()

    def _work_headline(self, panes: Panes) -> str:
        if self.part is None:
            return NOTHING_STANDS_OUT
        if self.wait.state is not ThreadState.ON_CPU:
            who = path_text(self.place, panes.locate) if self.place else self.who
            return f"{who} {activity(self.wait)}"
        if self.place is not None:
            return _cpu_use(self.place, panes)
        outline = self.subject.outline
        waits = (part for part in outline.parts if part.state not in (None, self.wait.state))
        computing = outline.total - sum(part.weight for part in waits)
        return f"{self.who} uses {percent(ratio(self.part.weight, computing))} of {panes.quantity}"


class _Quote(NamedTuple):
    """A row of the time breakdown, phrased for use in a headline."""

    weight: float
    path: str
    """The formatted call path that contains all of the row's time."""
    rest: str
    """A suffix such as ", mostly in json.dumps"; or empty."""


def _quote_row(
    outline: Outline, place: Place, weights: Sequence[float], locate: Locate
) -> _Quote | None:
    """Find a row of the time breakdown for a headline to quote, so that both show the same number.

    ``weights[n]`` is the time spent in the n + 1 most important functions of the call path
    ``place``. The row that matches the most functions wins. Suppose that ``export`` has 80 ms, of
    which 60 ms are in ``json.dumps``. With a row of 60 ms, the quote is "export → json.dumps". With
    only a row of 80 ms, it is "export, mostly in json.dumps".
    """
    rows = [outline.total, *(part.weight for part in walk(outline.parts) if part.is_shown)]
    for count in range(len(weights), 0, -1):
        weight = weights[count - 1]
        row = min(rows, key=lambda row_weight: abs(row_weight - weight))
        leaves_out_much = weight < MIN_SHARE_OF_END * weights[0]
        if abs(row - weight) <= _MAX_DIFFERENCE_OF_SAME_TIME * weight and not leaves_out_much:
            whole = [
                function for function in place.functions if function in place.by_importance[:count]
            ]
            deeper = place.functions[place.functions.index(whole[-1]) + 1 :]
            has_most = deeper and weights[-1] > weight / 2
            rest = f", mostly in {path_text(place, locate, deeper)}" if has_most else ""
            return _Quote(row, path_text(place, locate, whole), rest)
    return _quote_row_of_callee(outline, place, weights[0], locate)


def _quote_row_of_callee(
    outline: Outline, place: Place, weight: float, locate: Locate
) -> _Quote | None:
    """Quote the breakdown row of a callee that has nearly all of the blamed function's time.

    Suppose that ``load`` has a ``weight`` of 61%, and 54% is in its call to ``parse``. The
    breakdown then has no row for ``load`` alone, so the headline quotes "54% load → parse".
    """
    for part in walk(outline.parts):
        has_nearly_all = MIN_SHARE_OF_CHAIN * weight <= part.weight <= weight
        own = [function for function in part.chain if not is_call(function.frame)]
        passes_through = any(caller.frame == place.main.frame for caller in own[:-1])
        if part.is_shown and has_nearly_all and passes_through:
            return _Quote(part.weight, path_text(place, locate, [place.main, own[-1]]), "")
    return None


def describe_cause(cause: Cause, rule: LabelRule | None = None) -> CauseDescription:
    """Collect the facts for a cause's headline. ``rule`` names the kind of work, if recognized."""
    says = rule.says(cause) if rule else ""
    if not cause.stands_out:
        return CauseDescription(cause.subject, wait=Wait(cause.state), work_label=says)
    return CauseDescription(
        cause.subject,
        cause.part,
        cause.around_work.weight,
        wait_in(cause.snapshot, cause.state, cause.slices),
        cause.place,
        _name_without_place(cause),
        _activity_clause(cause) if cause.subject.is_in_seconds else Clause(""),
        # For time in another server, a label says more than the clause about the other side.
        None if says and cause.network.is_in_other_server else other_side(cause),
        says,
        _is_queued_behind_place(cause),
        describe_cause(cause.runner_up) if cause.runner_up else None,
        pool_callers(cause),
        cause.written_file,
    )


def template_of(
    cause: Cause, rule: LabelRule | None, severity: Severity, note: str = ""
) -> FindingTemplate:
    """Return the template of the finding about a cause. ``note`` is appended to its detail."""
    rule_id, kind = _unlabeled_id_and_kind(cause)
    route, description = cause.subject.route, describe_cause(cause, rule)
    detail = [rule.detail(cause) if rule else "", *_route_facts(cause)]
    detail += _handshakes(cause), unparsed_note(cause), note
    finding = Finding(
        rule_id=rule.id if rule else rule_id,
        kind=rule.kind or kind if rule else kind,
        severity=severity,
        headline="",
        detail=safe_text(join_sentences(*detail)),
        recommendation=safe_text((rule.advice_for(cause) if rule else "") or _next_tool(cause)),
        view=View.SLOW_REQUESTS if route else view_of(cause.state),
        route=route.name if route else None,
        explains_requests=cause.explains_requests,
    )
    return description.template(finding)


def unparsed_note(cause: Cause) -> str:
    """Return a warning if the route's protocol is unknown, or else "".

    The measured latencies of an unknown protocol may be wrong.
    """
    route = cause.subject.route
    return UNPARSED_DETAIL if route is not None and route.is_unparsed else ""


def view_of(state: ThreadState) -> View:
    """Return the screen that shows the stacks for a thread state."""
    return View.FLAMEGRAPH if state is ThreadState.ON_CPU else View.WALL_CLOCK


def route_rows(
    subject: Subject,
    panes: Panes,
    headline: str,
    culprits: Set[Frame] = frozenset(),
) -> tuple[OutlineRow, ...]:
    """Return the rows of a route's latency breakdown.

    ``culprits`` are the functions that the headline names.
    """
    route = subject.route
    assert route is not None
    writer = replace(_writer(subject, panes.locate), culprits=culprits)
    return writer.rows(total_text(route, headline))


def _unlabeled_id_and_kind(cause: Cause) -> tuple[str, Kind]:
    if not cause.stands_out and cause.state is ThreadState.ON_CPU:
        return FLAT_PROFILE
    if cause.row is not None and (cause.row.hops or cause.place is None or cause.network.writes):
        return SLOW_ENDPOINT
    return UNLABELED.get(cause.state, SLOW_ENDPOINT)


def _activity_clause(cause: Cause) -> Clause:
    """Return the clause that follows the time or percentage in a headline, such as "in parse"."""
    part, place, category, row = cause.part, cause.place, cause.part.category, cause.row
    route_name = cause.subject.route.name if cause.subject.route else ""
    if isinstance(part.about, InChildren):
        return Clause(f"in {commands_text(part.about, MAX_COMMAND_LENGTH)}")
    if cause.state is ThreadState.TRANSACTION and cause.database.blocked_sql not in (
        "",
        route_name,
    ):
        return Clause(f'waiting for a lock in "{_name_without_place(cause)}"')
    if _is_queued_behind_place(cause):
        return _queued_clause(cause)
    if row is not None and row.phase is Phase.CALLING:
        return Clause(call_phrase(row, cause.has_all_calls), place, ", from ")
    if cause.part.state in (None, ThreadState.ON_CPU) and place is not None:
        return Clause("on CPU", place) if _also_waits(cause, place) else Clause("", place, "in ")
    if category is None or (category.state is ThreadState.ON_CPU and row is None):
        return Clause(_unnamed_work(cause))
    phrase, link = _writer(cause.subject).phrase(category, part)
    return Clause(phrase, place, link)


def _also_waits(cause: Cause, place: Place) -> bool:
    waits = (
        part for part in cause.subject.outline.parts if part.state not in (None, ThreadState.ON_CPU)
    )
    functions = (function.frame for part in waits for function in part.chain)
    return cause.part.state is ThreadState.ON_CPU and place.main.frame in functions


def _name_without_place(cause: Cause) -> str:
    if cause.state is ThreadState.TRANSACTION and cause.database.blocked_sql:
        return shorten_request(cause.database.blocked_sql, _MAX_STATEMENT_LENGTH)
    if cause.state is not ThreadState.ON_CPU:
        return _process_name(cause) or "The program"
    if cause.code.runtime_threads is not None:
        return f"The {language_of(cause.code.runtime_threads).native.name} itself"
    if cause.code.is_in_kernel:
        return "The kernel (sudo shows where)"
    code = cause.code.hottest_code
    if code.lacks_symbols:
        return f"{object_name(code.name)}, which has no symbols,"
    return code.name or "Code without names"


def _process_name(cause: Cause) -> str:
    processes, pids = cause.snapshot.program.processes, {piece.pid for piece in cause.slices}
    labels = {process.label for process in processes if process.pid in pids}
    names = labels if len(labels) == 1 else set(map(command_name, labels))
    return names.pop() if len(names) == 1 and len(pids) < len(processes) else ""


def _is_queued_behind_place(cause: Cause) -> bool:
    return cause.phase is Phase.QUEUED and cause.work is not cause.part and cause.place is not None


def _queued_clause(cause: Cause) -> Clause:
    assert cause.reason is not None
    if cause.waits_for_collector:
        return Clause("while the worker is collecting garbage", cause.place)
    if cause.state is ThreadState.ON_CPU:
        return Clause("behind", cause.place, " ")
    server = cause.reason.process if cause.reason.hops else ""
    return Clause(f"while the worker is {waiting_text(cause.state, server)}", cause.place)


def _unnamed_work(cause: Cause) -> str:
    if cause.part.category == IMPORTING:
        return "importing modules"
    if cause.code.is_in_kernel:
        return f"in {UNSAMPLED_KERNEL.symbol}"
    return (
        f"in {_name_without_place(cause).removesuffix(',')}"
        if cause.code.unnamed_code
        else "computing"
    )


def _writer(subject: Subject, locate: Locate = lambda function, _: function) -> OutlineWriter:
    return OutlineWriter(subject.outline, locate, is_in_seconds=True)


def _cpu_use(place: Place, panes: Panes) -> str:
    """Return a headline like ``build_csv (slow.py:17) uses 57% of CPU time``."""
    profile, path = panes.cpu().profile, path_text(place, panes.locate)
    shares = shares_in(
        profile.table, profile.counts, place.by_importance, path_of=path_as_in_perf_top
    )
    is_entry_point = code_origin(place.main.frame) is CodeOrigin.ENTRY_POINT and not place.imported
    if len(place.functions) == 1 and is_entry_point:
        # An entry point is on every stack, so only its self time is informative.
        rows = program_functions(profile.table, profile.counts)
        own = next((row.self_share for row in rows if row.frame == place.main.frame), 0.0)
        if own and shares[0] - own >= MIN_SHARE_OF_PART:
            return f"{path} uses {percent(own)} of {panes.quantity} itself"
    if not shares[-1] or profile.total < MIN_SAMPLES_FOR_SHARE:
        return f"{path} runs on the CPU"
    outline = panes.cpu_outline()
    quote = _quote_row(outline, place, [share * outline.total for share in shares], panes.locate)
    # Stray samples must not lift the number above that of the function's row in perf top.
    if quote is not None and round(100 * quote.weight / outline.total) <= round(100 * shares[0]):
        share = percent(quote.weight / outline.total)
        return f"{quote.path} uses {share} of {panes.quantity}{quote.rest}"
    return f"{path} uses {percent(shares[-1])} of {panes.quantity}"


def _cpu_rows(panes: Panes, headline: str, culprits: Set[Frame]) -> tuple[OutlineRow, ...]:
    """Return the CPU time breakdown's rows, or () if samples are few or the rows add nothing."""
    if panes.cpu().profile.total < MIN_SAMPLES_FOR_SHARE:
        return ()
    outline = panes.cpu_outline()
    rows = OutlineWriter(outline, panes.locate, culprits=culprits).rows(panes.quantity)
    match rows, outline.parts:
        case [_, only], [part] if only.text in headline or not _has_names(part):
            return ()  # The only row would repeat the headline.
    return rows


def _has_names(part: Part) -> bool:
    frames = (function.frame for function in part.chain)
    return any(frame in OWN_THREADS or not is_placeholder(frame) for frame in frames)


def _route_facts(cause: Cause) -> Iterator[str]:
    route, reason = cause.subject.route, cause.reason
    if route is None or cause.row is None:
        return
    if cause.phase is Phase.QUEUED and not cause.row.hops and route.workers > 1:
        yield f"Only {route.workers} threads work on these requests."
    if route.delays_others:
        yield "Requests of other routes queue behind these."
    if reason is not None and reason.unnamed_runtime:
        yield f"kvtop cannot name {reason.unnamed_runtime} functions."
    is_named = reason is not None and reason.process != UNNAMED_PROCESS
    if reason is not None and is_named and route.server_pids and not cause.row.is_chatty:
        pid, *others = route.server_pids
        more = f" and {len(others)} more" if others else ""
        yield f"{reason.process} runs on this machine (PID {pid}{more})."


def _handshakes(cause: Cause) -> str:
    route, traffic = cause.subject.route, cause.snapshot.traffic
    if route is None or traffic is None:
        return ""
    seconds = (traffic.route(route.name) or traffic.total).handshake_seconds
    if not seconds:
        return ""
    return (
        f"The latency leaves out TLS handshakes, which take {duration_text(seconds)} per request."
    )


def _next_tool(cause: Cause) -> str:
    """Return advice on how to investigate a cause that kvtop cannot see into, or ""."""
    row, reason = cause.row, cause.reason
    if waits_for_tick(cause):
        return "find the timer or batch interval of that length, and shorten it or act at once"
    if cause.state is ThreadState.KERNEL:
        return "press w to see the kernel function that it waits in"
    if reason is not None and reason.is_safepoint:
        return "log why the JVM stops its threads with -Xlog:safepoint"
    if row is None or not row.hops or reason is None or reason.function or reason.is_between_calls:
        return ""
    last = row.hops[-1]
    if last.pid:
        is_busy = reason.state in (ThreadState.ON_CPU, ThreadState.UPSTREAM)
        return f"profile that server: kvtop --attach {last.pid}" if is_busy else ""
    host, _, port = last.server.rpartition(":")
    if not host or " " in last.server:
        return ""
    if host.startswith("127.") or host == "[::1]":
        return f"find that server with ss -ltnp 'sport = :{port}', and attach to it"
    return f"run kvtop :{port} on {host}"
