"""Tests when perf script is restarted because its memory has grown."""

from __future__ import annotations

from collections.abc import Callable

from kvtop.collectors.perf.script.memory import ScriptMemory


def minute_of_restart(
    megabytes_at: Callable[[int], float], exits_per_second: int = 0
) -> int | None:
    memory = ScriptMemory()
    for second in range(2 * 3600):
        memory.add(second, int(megabytes_at(second) * 2**20), exits_per_second * second)
        if memory.has_leaked or memory.is_over_limit:
            return second // 60
    return None


def test_a_fork_storm_has_no_warm_up() -> None:
    assert minute_of_restart(lambda second: 50 * second, exits_per_second=1700) == 0


def test_a_few_exits_do_not_make_symbol_tables_count() -> None:
    assert minute_of_restart(lambda second: min(300 * second, 900), exits_per_second=5) is None


def test_a_megabyte_a_minute_is_freed_within_half_an_hour() -> None:
    assert minute_of_restart(lambda second: 20 + second / 60) == 29


def test_fast_growth_is_freed_right_after_the_warm_up() -> None:
    assert minute_of_restart(lambda second: 3 * second) == 5


def test_the_symbol_tables_of_many_libraries_cause_no_restart() -> None:
    assert minute_of_restart(lambda second: min(5 * second, 900)) is None


def test_a_large_symbol_table_that_is_loaded_late_causes_no_restart() -> None:
    assert minute_of_restart(lambda second: 20 if second < 3600 else 900) is None


def test_memory_that_is_freed_again_causes_no_restart() -> None:
    assert minute_of_restart(lambda second: 20 + second % 10) is None
