"""A loop that has the nominal period of the sampling still gets its true shares."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.collectors.helpers import compiled, kvtop
from tests.environment import needs_perf, needs_tool

pytestmark = [pytest.mark.live, needs_perf]

LATE_JAVA_THREAD = """
public class Late {
    static volatile long turns;
    static void first(long until) { while (System.nanoTime() < until) turns++; }
    static void second(long until) { while (System.nanoTime() < until) turns++; }
    public static void main(String[] arguments) throws Exception {
        Thread.sleep(7000);
        new Thread(() -> {
            for (long at = System.nanoTime(), i = 0; i < 400; i++, at += 10_000_000) {
                first(at + 5_000_000);
                second(at + 10_000_000);
            }
        }).start();
    }
}
"""
"""Its thread starts when the sampling of Java has slowed down to its steady period."""


def profile(*arguments: str | Path) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(kvtop("--once", "--json", "--full", *arguments).stdout)
    return dict(found["profile"])


def share_of_first(profile: dict[str, Any]) -> float:
    totals = {r["symbol"].rpartition(".")[2]: r["total_percent"] for r in profile["functions"]}
    return float(totals.get("first", 0) / (totals.get("first", 0) + totals.get("second", 0)))


@pytest.mark.alone
@pytest.mark.parametrize(("hertz", "periods"), [("99", "400"), ("400", "300")])
def test_both_halves_of_a_loop_are_sampled(tmp_path: Path, hertz: str, periods: str) -> None:
    program = compiled(tmp_path, "lockstep.c", "-g")

    assert share_of_first(profile("--", program, hertz, periods)) == pytest.approx(0.5, abs=0.15)


@pytest.mark.alone
@needs_tool("java")
def test_both_halves_of_a_java_loop_of_10_ms_are_sampled(tmp_path: Path) -> None:
    (source := tmp_path / "Late.java").write_text(LATE_JAVA_THREAD)

    assert share_of_first(profile("--", "java", source)) == pytest.approx(0.5, abs=0.15)


@pytest.mark.parametrize(("options", "is_exact"), [((), False), (("-F", "99"), True)])
def test_only_a_chosen_frequency_is_exact(options: tuple[str, ...], is_exact: bool) -> None:
    stream = profile(*options, "--", "sleep", "0.2")["stream"]

    assert (stream["frequency"] == 99) is is_exact
