"""Every spelling of a perf event gives the same name, and different events keep different ones."""

from __future__ import annotations

import pytest

from kvtop.model.events import event_name


@pytest.mark.parametrize(
    ("spelling", "name"),
    [
        ("cpu_core/cycles/", "cycles"),
        ("cpu_core/cycles:P/", "cycles"),
        ("cpu_core/cycles/P", "cycles"),
        ("cpu_lowpower/cpu-cycles/", "cycles"),
        ("cpu/cycles/", "cycles"),
        ("cpu-cycles", "cycles"),
        ("armv8_cortex_a76/cpu_cycles/", "cycles"),
        ("armv8_pmuv3_0/cycles/", "cycles"),
        ("apple_firestorm_pmu/cycles/", "cycles"),
        ("cycles/period=100000/", "cycles"),
        ("cpu_core/cycles,period=100000/ppp", "cycles"),
        ("cpu_atom/cycles/uk", "cycles"),
        ("cpu_atom/cycles/u", "cycles:u"),
        ("cpu_atom/cycles:Pu/", "cycles:u"),
        ("cpu_atom/cycles:P/u", "cycles:u"),
        ("armv9_cortex_x2/cycles/:u", "cycles:u"),
        ("cpu_core/cycles/k", "cycles:k"),
        ("armv8_cortex_a55/inst_retired/", "instructions"),
        ("cpu_core/branch-instructions/", "branches"),
        ("cpu_core/L1-dcache-loads/", "L1-dcache-loads"),
        ("cpu_core/cycles,cmask=1/", "cycles,cmask=1"),
        ("faults:u", "page-faults:u"),
    ],
)
def test_a_spelling_has_one_name(spelling: str, name: str) -> None:
    assert event_name(spelling) == name


@pytest.mark.parametrize(
    "event",
    [
        "arm_dsu_0/cycles/",
        "smmuv3_pmcg_100020/cycles/",
        "uncore_imc_0/cas_count_read/",
        "cstate_core/c6-residency/",
        "ibs_op//",
        "cpu_atom/event=0x3c,umask=1/",
        "sched:sched_switch",
    ],
)
def test_other_pmus_raw_codes_and_tracepoints_keep_their_names(event: str) -> None:
    assert event_name(event) == event
