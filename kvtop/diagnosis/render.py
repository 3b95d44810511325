"""Puts a detection into words: a headline, the outline, and at most one recommendation."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.function_tables import CpuFunctions, program_functions
from kvtop.analysis.outline.model import Outline, Part
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.runtime_threads import OWN_THREADS
from kvtop.analysis.source_locations import SourceLocator
from kvtop.diagnosis.context import Context
from kvtop.diagnosis.detection import Detection, SlowClients
from kvtop.diagnosis.messages import endpoints
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, Message, first_that_fits
from kvtop.diagnosis.messages.outline import OutlineWriter
from kvtop.diagnosis.messages.phrases import (
    NOTHING_STANDS_OUT,
    activity,
    blocker_sentence,
    function_name,
    places,
)
from kvtop.diagnosis.model import Finding, Kind, OutlineRow, Severity
from kvtop.diagnosis.units import percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_placeholder
from kvtop.util.formatting import duration_text, significant
from kvtop.util.sanitize import safe_text

MIN_SAMPLES_FOR_SHARE = 20
"""With fewer, one stray sample moves a function's share by more than five points."""


class Tables(Struct, frozen=True):
    """What the panes show, so that findings quote the same numbers. It is computed when needed."""

    cpu: Callable[[], CpuFunctions]
    cpu_outline: Callable[[], Outline]
    active_outline: Callable[[], Outline] = Outline
    traffic: Traffic | None = None
    locator: SourceLocator | None = None
    quantity: str = "CPU time"
    """What the samples of ``cpu`` measure."""

    def locate(self, function: AppFunction, stacks: Mapping[int, int]) -> AppFunction:
        """Return a function with its line. That of a compiled one arrives in the background."""
        if self.locator is None:
            return function
        if code_origin(function.frame) >= CodeOrigin.ENTRY_POINT:
            self.locator.request(function.frame)
        return self.locator.locate([function], stacks)[0]


def render_all(detections: Iterable[Detection], tables: Tables, note: str = "") -> list[Finding]:
    """Return the findings. Only the first that has an outline shows it, and the first the note."""
    findings: list[Finding] = []
    for detection in detections:
        finding = render(detection, tables, "" if findings else note)
        has_outline = any(earlier.outline for earlier in findings)
        findings.append(replace(finding, outline=()) if has_outline else finding)
    return findings


def render(detection: Detection, tables: Tables, note: str = "") -> Finding:
    """Return the finding for a detection. ``note`` is a last sentence for its detail."""
    finding = _render_alone(detection, tables)
    if detection.companion is not None:
        finding = _combine(finding, _render_alone(detection.companion, tables))
    return replace(finding, detail=_join([finding.detail, note]))


def _render_alone(detection: Detection, tables: Tables) -> Finding:
    if tables.traffic is not None:  # It may have moved since the rules ran.
        route = detection.route and detection.route.with_latency_in(tables.traffic)
        evidence = detection.evidence.with_traffic(tables.traffic)
        detection = dataclasses.replace(detection, evidence=evidence, route=route)
    evidence, function = detection.evidence, _current_function(detection, tables)
    if detection.route is not None and detection.kind is not Kind.SUMMARY:
        message = _route_message(detection, detection.route, function, tables)
    else:
        message = _program_message(detection, function, tables)
    outline = _outline(detection, message.headline, tables)
    advice = evidence.advice_in(function) if function else ""
    if detection.route is not None and detection.route.row.phase is Phase.SENDING:
        advice = ""  # The number of writes is the cause, whichever function makes them.
    return Finding(
        rule_id=evidence.id,
        kind=detection.kind,
        severity=Severity.INFO if detection.is_harmless else evidence.severity,
        headline=safe_text(message.headline, MAX_HEADLINE_LENGTH),
        outline=outline,
        detail=_join([message.detail, *_other_facts(detection, outline)]),
        recommendation=safe_text(advice or message.recommendation),
        function=function,
        view=detection.view,
        cost=detection.cost,
        evidence=evidence,
        route=detection.route_name,
        hot_node=evidence.hot_node,
        node_problems=evidence.node_problems,
    )


def _combine(first: Finding, second: Finding) -> Finding:
    """Return one finding for two that describe the same problem."""
    own = second if first.kind is Kind.CPU_WAIT else first
    return replace(
        first,
        outline=own.outline or second.outline,
        detail=_join([first.detail, f"{second.headline}.", second.detail]),
        function=own.function or second.function,
        view=own.view,
        route=second.route if first.route is None else first.route,
    )


def _join(sentences: Iterable[str]) -> str:
    return safe_text(" ".join(filter(None, sentences)))


def _current_function(detection: Detection, tables: Tables) -> AppFunction | None:
    """Return the function of a detection. One that computes has its row of perf top."""
    function, context = detection.function, detection.context
    if function is None or context is None or context.wait.state is not ThreadState.ON_CPU:
        return function
    row = None if detection.outline is not None else tables.cpu().find(function.frame)
    return (
        function._replace(total_share=0.0) if row is None else row._replace(within=function.within)
    )


def _outline(detection: Detection, headline: str, tables: Tables) -> tuple[OutlineRow, ...]:
    route, context = detection.route, detection.context
    if detection.outline is not None and route is not None:
        writer = OutlineWriter(detection.outline, tables.locate, True, route.seconds_of)
        is_slowest = detection.kind is Kind.SUMMARY
        return writer.rows(endpoints.total_text(route, headline, is_slowest))
    if detection.outline is not None:
        writer = OutlineWriter(detection.outline, tables.locate, is_in_seconds=True)
        return writer.rows("" if detection.headline else "run time")
    if context is None:
        return ()
    if context.wait.state is not ThreadState.ON_CPU:
        return OutlineWriter(tables.active_outline(), tables.locate).rows("active time")
    if tables.cpu().profile.total < MIN_SAMPLES_FOR_SHARE:
        return ()
    outline = tables.cpu_outline()
    rows = OutlineWriter(outline, tables.locate).rows(tables.quantity)
    match rows, outline.parts:
        case [_, only], [part] if only.text in headline or not _has_names(part):
            return ()  # The headline has said it all.
    return rows


def _has_names(part: Part) -> bool:
    frames = (function.frame for function in part.chain)
    return any(frame in OWN_THREADS or not is_placeholder(frame) for frame in frames)


def _route_message(
    detection: Detection, route: SlowRoute, function: AppFunction | None, tables: Tables
) -> Message:
    """Say which requests are slow, and why: in the rule's words, or else by their largest row."""
    evidence, context = detection.evidence, detection.context
    of_rule, of_route = evidence.message_beside_route(), endpoints.describe(route)
    ends = []
    if detection.is_followed:
        ends = [f"in {detection.process}, {_in_lower_case(of_rule.headline)}"]
    elif of_rule.headline and evidence.has_own_headline:
        cause = _in_lower_case(of_rule.headline)
        link = ", from" if route.row.phase is Phase.CALLING else ", in"
        if function is not None and evidence.blames_hottest_function:
            ends = [f"{cause}{link} {place}" for place in places(function)]
        ends.append(cause)
    elif context is not None and function is not None and not route.tells_where:
        ends = list(_statements(context, function, tables))
    headline = endpoints.headline_with(route, ends)
    left_out = f"{of_rule.headline}." if of_rule.headline and not headline else ""
    if left_out and detection.is_followed:
        left_out = f"In {detection.process} (PID {detection.pid}), {_in_lower_case(left_out)}"

    advice = of_rule.recommendation, of_route.recommendation
    is_generic = not of_rule.headline and route.tells_where
    recommendation = next(filter(None, reversed(advice) if is_generic else advice), "")
    detail = [left_out, of_rule.detail, of_route.detail]
    numbers = re.findall(r"\d+", left_out + recommendation)
    if not any(str(pid) in numbers for pid in route.server_pids):
        detail.append(_server_sentence(route))
    return Message(headline or of_route.headline, _join(detail), recommendation)


def _server_sentence(route: SlowRoute) -> str:
    """Say which process to look at, if the time is spent in another server on this machine."""
    if route.reason is None or not route.server_pids or route.row.is_chatty:
        return ""
    pid, *others = route.server_pids
    more = f" and {len(others)} more" if others else ""
    return f"The requests were followed into {route.reason.process} (PID {pid}{more})."


def _in_lower_case(sentence: str) -> str:
    """Keep the capital of a name, as in "GIL contention" and "N+1 queries"."""
    first_word = sentence.partition(" ")[0]
    is_ordinary = first_word.isalpha() and first_word[1:] == first_word[1:].lower()
    return sentence[0].lower() + sentence[1:] if is_ordinary else sentence


def _program_message(detection: Detection, function: AppFunction | None, tables: Tables) -> Message:
    """Return the rule's message, with a headline that also says where the time goes."""
    evidence, context = detection.evidence, detection.context
    message = evidence.message()
    if detection.headline:
        return replace(message, headline=detection.headline)
    process = f"{detection.process}: " if detection.process else ""
    own = process + message.headline
    if detection.is_followed:
        return replace(
            message, headline=f"{detection.process} (PID {detection.pid}): {message.headline}"
        )
    if context is None or (evidence.has_own_headline and not evidence.blames_hottest_function):
        headlines = [own]
    elif evidence.has_own_headline:
        headlines = [f"{own} (in {function_name(function)})", own] if function else [own]
    else:
        start = f"{own}. " if message.headline else process
        headlines = [start + statement for statement in _statements(context, function, tables)]
        headlines += [own] if message.headline else []
    return replace(message, headline=first_that_fits(*headlines))


def _statements(context: Context, function: AppFunction | None, tables: Tables) -> Iterator[str]:
    """Yield ``build_csv (slow.py:17) uses 57% of CPU time`` in ever shorter forms."""
    if context.wait.state is not ThreadState.ON_CPU:
        subjects = places(function) if function else [context.process or "The program"]
        yield from (f"{subject} {activity(context.wait)}" for subject in subjects)
    elif function is not None:
        yield from (f"{place} {_cpu_use(function, tables)}" for place in places(function))
    elif context.code:
        row = None if context.code_row is None else tables.cpu().find(context.code_row)
        share = row.self_share if row else context.code_cpu_share
        yield f"{context.code} uses {percent(share)} of {tables.quantity}"
    else:
        yield NOTHING_STANDS_OUT


def _cpu_use(function: AppFunction, tables: Tables) -> str:
    profile, total = tables.cpu().profile, percent(function.total_share)
    if not function.total_share or profile.total < MIN_SAMPLES_FOR_SHARE:
        return "runs on the CPU"
    if code_origin(function.frame) is CodeOrigin.ENTRY_POINT:
        # Its row of perf top leaves out the system libraries that it calls.
        for row in program_functions(profile.table, profile.counts):
            if row.frame == function.frame and (own := percent(row.self_share)) != total:
                return f"uses {own} of {tables.quantity} itself"
    return f"uses {total} of {tables.quantity}"


def _other_facts(detection: Detection, outline: Iterable[OutlineRow]) -> Iterator[str]:
    """Yield what was measured, and has no place in the outline."""
    context, route = detection.context, detection.route
    shows_holder = route is not None and route.row.phase is Phase.BLOCKED
    if context is not None and context.blocker is not None and not shows_holder:
        yield blocker_sentence(context.blocker, [row.function for row in outline])
    if detection.cause is not None and (cause := detection.cause.message()).headline:
        yield f"{cause.headline}."
    if detection.slow_clients is not None:
        yield _slow_clients_sentence(detection.slow_clients)


def _slow_clients_sentence(slow_clients: SlowClients) -> str:
    if slow_clients.latency_seconds is None:
        return "Requests are waiting (an estimate from socket polls)."
    # Latencies come from polling, so a third digit would be false precision.
    rounded = significant(slow_clients.latency_seconds, 2)
    return f"Slow requests take about {duration_text(rounded)} (an estimate from socket polls)."
