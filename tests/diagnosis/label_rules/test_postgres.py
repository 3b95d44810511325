"""Tests the rules that recognize the work and waits of PostgreSQL and its clients."""

from __future__ import annotations

from math import inf

import pytest

from kvtop.analysis.functions.native_work import SORTING_ROWS, TABLE_SCAN, TEMPORARY_FILES, Activity
from kvtop.analysis.outline import model
from kvtop.analysis.outline.model import Statement
from kvtop.analysis.requests.outline import blocked_statements, by_statement
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.model.events import KernelState, ThreadState
from tests.diagnosis.scenario import (
    CALLS_UPSTREAM,
    PID,
    READING,
    SERVER,
    SLEEPING,
    Scenario,
    blocked,
    cpu_bound,
    with_share,
)
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import HTTP_POST, app, java
from tests.factories.observed import InState, WaitingFor

QUERY = "delete from cart"


def backend(*stacks: tuple[int, str]) -> Scenario:
    """Return a busy backend with 1,000 samples. Each stack is a count and its function names."""
    scenario = cpu_bound(peer="", query=QUERY)
    for count, names in stacks:
        scenario.cpu_samples(count, *(f"{name} postgres" for name in ("PortalRun", *names.split())))
    rest = 1000 - sum(count for count, _ in stacks)
    return scenario.cpu_samples(rest, "PortalRun postgres")


@pytest.mark.parametrize(
    ("stack", "work"),
    [
        ("ExecSeqScan", TABLE_SCAN),
        ("ExecSubPlan ExecSeqScan", TABLE_SCAN),
        ("RI_FKey_cascade_del SeqNext", TABLE_SCAN),
        ("tuplesort_performsort", SORTING_ROWS),
        ("BufFileRead", TEMPORARY_FILES),
    ],
)
def test_the_executor_nodes_identify_the_work(stack: str, work: Activity) -> None:
    finding = backend((1000, stack)).first
    assert finding.headline.endswith(f"; {work.description}") and QUERY in finding.detail


@pytest.mark.parametrize(("query", "has_filter"), [(QUERY, False), (f"{QUERY} where id = ?", True)])
def test_an_index_is_advised_only_for_a_filter(query: str, has_filter: bool) -> None:
    scenario = cpu_bound(peer="", query=query).cpu_samples(1000, "ExecSeqScan postgres")

    assert ("index" in scenario.first.recommendation) is has_filter


def test_a_busy_backend_names_its_query_whatever_it_does() -> None:
    finding = backend((1000, "ExecHashJoin")).first
    assert finding.rule_id == "expensive-query" and QUERY in finding.headline


def test_a_program_that_runs_no_query_is_not_a_database() -> None:
    assert not with_share(1.0, "ExecSeqScan shop").matches("expensive-query")


@pytest.mark.parametrize(("samples", "expected"), [(510, True), (490, False)])
def test_a_sort_must_take_half_of_the_time(samples: int, expected: bool) -> None:
    headline = backend((samples, "tuplesort_performsort")).headline
    assert (SORTING_ROWS.description in headline) is expected


def test_a_transaction_lock_is_a_problem_even_if_its_holder_is_unknown() -> None:
    scenario = Scenario().process({KernelState.TRANSACTION: 20})
    assert scenario.rule_ids == ["transaction-lock"]


def behind_other_session(seconds: float) -> WaitingFor:
    return WaitingFor("postgres", InState(KernelState.EVENTS, seconds))


def test_a_databases_lock_wait_is_told_by_its_statement_and_not_by_its_functions() -> None:
    scenario = Scenario().process({KernelState.TRANSACTION: 20}, **SERVER)
    scenario.off_cpu_samples(900, "PortalRun postgres", "ProcSleep postgres")
    serve(scenario, behind_other_session(0.9), name="DELETE FROM cart")

    finding = scenario.first

    assert finding.rule_id == "transaction-lock"
    assert "DELETE FROM cart" in finding.headline and "ProcSleep" not in finding.text


@pytest.mark.parametrize(
    ("rate", "wait", "is_queue"), [(110, 0.09, True), (90, 0.09, False), (110, 0.11, False)]
)
def test_short_transactions_that_queue_for_a_row_cannot_commit_sooner(
    rate: int, wait: float, is_queue: bool
) -> None:
    scenario = Scenario().process({KernelState.TRANSACTION: 20}, lock_holder="PID 9", **SERVER)
    serve(scenario, behind_other_session(wait), name="UPDATE stock", slow_per_second=rate)

    finding = scenario.first

    assert ("more rows" in finding.recommendation) is is_queue
    assert ("PID 9" in finding.detail) is not is_queue


def test_a_statement_of_which_less_was_observed_is_not_taken_to_wait_less() -> None:
    scenario = Scenario().process({KernelState.TRANSACTION: 20}, **SERVER)
    unobserved = InState(KernelState.UNOBSERVED, 0.5)
    serve(scenario, behind_other_session(0.3), unobserved, name="UPDATE branch")
    serve(scenario, behind_other_session(0.5), name="UPDATE teller")

    assert (
        next(iter(blocked_statements(measure_traffic(scenario.state, 0.0, inf)))) == "UPDATE branch"
    )


def test_the_outline_of_a_database_divides_its_lock_waits_by_statement() -> None:
    scenario = Scenario().process({KernelState.TRANSACTION: 20}, **SERVER)
    serve(scenario, behind_other_session(0.6), name="DELETE FROM cart")
    serve(scenario, behind_other_session(0.2), name="UPDATE stock")
    waiting = model.Portion(8, None, model.TimeCategory(ThreadState.TRANSACTION))

    portions = by_statement([waiting], measure_traffic(scenario.state, 0.0, inf))

    weights = {portion.category.about: portion.weight for portion in portions}
    expected = {Statement("DELETE FROM cart"): 6, Statement("UPDATE stock"): 2}
    assert weights == pytest.approx(expected, rel=0.05)


def test_idle_backends_do_not_hide_one_that_waits_for_a_lock() -> None:
    scenario = Scenario().process(
        {KernelState.TRANSACTION: 20}, label="postgres(8)", lock_holder="PID 9", query=QUERY
    )
    for pid in range(PID + 1, PID + 20):
        scenario.process(SLEEPING, pid=pid, **SERVER)
    scenario.process({KernelState.EVENTS: 16, KernelState.RUNNING: 4}, cpu=0.2, pid=PID + 20)
    assert scenario.headline.startswith(QUERY) and "PID 9" in scenario.first.detail


def test_a_blocked_query_supersedes_the_number_of_queries() -> None:
    scenario = blocked(
        KernelState.PEER, **CALLS_UPSTREAM, packets_sent=300, query=QUERY, lock_holder="PID 9"
    )
    assert scenario.rule_ids == ["query-blocked"]
    assert "PID 9" in scenario.first.detail and QUERY in scenario.first.detail


@pytest.mark.parametrize(("seconds", "expected"), [(16, True), (14, False)])
def test_a_query_must_be_blocked_for_half_of_the_time(seconds: int, expected: bool) -> None:
    scenario = Scenario().process(
        READING, cpu=0.05, query=QUERY, lock_holder="PID 9", until=seconds
    )
    scenario.process(READING, cpu=0.05, query=QUERY, since=seconds)
    assert scenario.wall_samples(90, app("sell"), HTTP_POST).matches("query-blocked") is expected


def test_a_client_names_the_query_that_it_waits_for() -> None:
    jdbc = map(java, ("PgStatement.execute", "PGStream.receiveChar", "Net.poll"))
    scenario = blocked(KernelState.PEER, *jdbc, query=QUERY)
    assert scenario.rule_ids == ["slow-query"] and QUERY in scenario.headline
    assert "PgStatement.execute" in scenario.text
