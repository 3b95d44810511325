"""Puts a detection into words: a headline, the evidence and a recommendation."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from msgspec.structs import replace

from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.diagnosis.detection import Detection, SlowClients
from kvtop.diagnosis.messages import endpoints
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, Message
from kvtop.diagnosis.messages.phrases import (
    context_sentences,
    function_name,
    hot_path_sentences,
    steps_sentence,
)
from kvtop.diagnosis.model import Finding, Kind, Severity
from kvtop.diagnosis.rules.base import FallbackRule
from kvtop.diagnosis.rules.summary import Summary
from kvtop.diagnosis.statement import Statement, Tables, make_statement
from kvtop.model.events import ThreadState
from kvtop.util.formatting import duration_text, significant
from kvtop.util.sanitize import safe_text


def render(detection: Detection, tables: Tables, note: str = "", headline: str = "") -> Finding:
    """Return the finding for a detection. ``note`` is a last sentence for its detail.

    ``headline`` says where the time goes in other words, and replaces the detection's.
    """
    finding = _render_alone(detection, tables, headline)
    if detection.companion is not None:
        finding = _combine(finding, _render_alone(detection.companion, tables))
    return replace(finding, detail=_join([finding.detail, note]))


def _render_alone(detection: Detection, tables: Tables, headline: str = "") -> Finding:
    if tables.traffic is not None:  # It may have moved since the rules ran.
        route = detection.route and detection.route.with_latency_in(tables.traffic)
        evidence = detection.evidence.with_traffic(tables.traffic)
        detection = dataclasses.replace(detection, evidence=evidence, route=route)
    message = detection.evidence.message()
    statement = make_statement(detection.context, tables) if detection.context else None
    if detection.route is not None:
        message, sentences = _lead_with_route(detection, detection.route, statement)
        headline = message.headline
    elif headline:
        sentences = _what_statement_adds(detection, statement)
    elif detection.evidence.has_own_headline:
        headline, sentences = _lead_with_own_headline(detection, message, statement)
    else:
        headline, sentences = _lead_with_statement(detection, message, statement)
    if detection.route is None:
        sentences += _evidence_sentences(detection, message, statement)

    function = detection.function
    if statement is not None and statement.is_about(function):
        function = statement.function  # It has the current line and shares.
    path = detection.context.hot_path if detection.context else None
    advice = detection.evidence.advice_in(function, path) if function else ""
    if detection.route is not None and detection.route.row.phase is Phase.SENDING:
        advice = ""  # The number of writes is the cause, whichever function makes them.
    return Finding(
        rule_id=detection.evidence.id,
        kind=detection.kind,
        severity=Severity.INFO if detection.is_harmless else detection.evidence.severity,
        headline=safe_text(headline, MAX_HEADLINE_LENGTH),
        detail=_join(sentences),
        recommendation=safe_text(advice or message.recommendation),
        function=function,
        view=detection.view,
        cost=detection.cost,
        evidence=detection.evidence,
        hot_path=(*path.functions[:-1], function) if path and function else (),
        hot_path_sentence=safe_text(steps_sentence(path)) if path and function else "",
        route=detection.route_name,
        hot_node=detection.evidence.hot_node,
        node_problems=detection.evidence.node_problems,
    )


def _combine(first: Finding, second: Finding) -> Finding:
    """Return one finding for two that describe the same problem."""
    own = second if first.kind is Kind.CPU_WAIT else first
    return replace(
        first,
        detail=_join([first.detail, f"{second.headline}.", second.detail]),
        function=own.function or second.function,
        view=own.view,
        hot_path=own.hot_path or second.hot_path,
        route=second.route if first.route is None else first.route,
    )


def _join(sentences: Iterable[str]) -> str:
    return safe_text(" ".join(filter(None, sentences)))


def _what_statement_adds(detection: Detection, statement: Statement | None) -> list[str]:
    """Return the statement if it has a share, a peer or a waiting function to add to a headline.

    It also has to precede "It waits in usleep", which would otherwise lack its subject.
    """
    if statement is None or detection.context is None:
        return []
    wait = detection.context.wait
    adds_facts = wait.counterpart or wait.state in (ThreadState.ON_CPU, ThreadState.CHILD)
    return [f"{statement.full}."] if adds_facts or detection.context.calls.entry_points else []


def _lead_with_route(
    detection: Detection, route: SlowRoute, statement: Statement | None
) -> tuple[Message, list[str]]:
    """Return the route's headline with the better recommendation, and all of the evidence."""
    context, evidence = detection.context, detection.evidence
    # The kernel sees only an idle event loop. The stacks of its tasks say what they wait for.
    names_task = route.is_parked and statement is not None and statement.function is not None
    ends = (statement.without_share, statement.shortest) if statement and names_task else ()
    of_route = endpoints.describe(route, ends)
    of_rule = evidence.message_beside_route()
    sentences = [f"{of_rule.headline}." if of_rule.headline else "", of_route.detail]

    function = statement.function if statement else None
    if statement is not None and function and not route.is_in(function) and not names_task:
        sentences.append(f"{statement.full}.")
    elif statement is not None:
        statement = replace(statement, note="")
    if context is not None and route.row.phase is Phase.BLOCKED:
        context = dataclasses.replace(context, blocker=None)  # The row has it.
    if context is not None and context.wait.state is ThreadState.UPSTREAM:
        context = dataclasses.replace(context, waiters=1)
    sentences += _evidence_sentences(
        dataclasses.replace(detection, context=context), of_rule, statement
    )

    advice = of_rule.recommendation, of_route.recommendation
    is_generic = isinstance(evidence, FallbackRule) and not names_task
    recommendation = next(filter(None, reversed(advice) if is_generic else advice), "")
    return replace(of_route, recommendation=recommendation), sentences


def _lead_with_own_headline(
    detection: Detection, message: Message, statement: Statement | None
) -> tuple[str, list[str]]:
    """Return the rule's own headline, and the sentences that the detail starts with."""
    headline = _prefix(detection) + message.headline
    sentences = [f"{statement.full}."] if statement else []
    if not _fits(headline):
        return headline, [f"{headline}.", *sentences]
    if not detection.evidence.blames_hottest_function:
        return headline, sentences
    if detection.function and statement and statement.is_about(detection.function):
        with_name = f"{headline} (in {function_name(detection.function)})"
        return with_name if _fits(with_name) else headline, sentences
    return headline, sentences


def _lead_with_statement(
    detection: Detection, message: Message, statement: Statement | None
) -> tuple[str, list[str]]:
    """Return a headline that says where the time goes, and what did not fit into it."""
    prefix = _prefix(detection)
    if statement is None:
        return prefix + message.headline, []
    if message.headline:
        prefix += f"{message.headline}. "
    if _fits(prefix + statement.full):
        return prefix + statement.full, []
    if _fits(prefix + statement.without_share):
        return prefix + statement.without_share, [f"That is {statement.wait_share}."]
    if message.headline and isinstance(detection.evidence, Summary):
        return _prefix(detection) + message.headline, [f"{statement.full}."]
    fitted = prefix + statement.fitted(MAX_HEADLINE_LENGTH - len(prefix))
    if _fits(fitted):
        return fitted, [f"{statement.full}."]
    return prefix + statement.shortest, [f"{statement.full}."]


def _prefix(detection: Detection) -> str:
    return f"{detection.process}: " if detection.process else ""


def _fits(headline: str) -> bool:
    return len(headline) <= MAX_HEADLINE_LENGTH


def _evidence_sentences(
    detection: Detection, message: Message, statement: Statement | None
) -> Iterable[str]:
    if detection.context is not None:
        yield from context_sentences(detection.context)
    if statement is not None:
        yield statement.note
    if detection.context is not None and detection.context.hot_path is not None:
        yield from hot_path_sentences(detection.context.hot_path)
    yield message.detail
    if detection.cause is not None:
        cause = detection.cause.message()
        if cause.headline:
            yield f"{cause.headline}."
        yield cause.detail
    if detection.slow_clients is not None:
        yield _slow_clients_sentence(detection.slow_clients)


def _slow_clients_sentence(slow_clients: SlowClients) -> str:
    if slow_clients.latency_seconds is None:
        return "Requests are waiting (an estimate from socket polls)."
    # Latencies come from polling, so a third digit would be false precision.
    rounded = significant(slow_clients.latency_seconds, 2)
    return f"Slow requests take about {duration_text(rounded)} (an estimate from socket polls)."
