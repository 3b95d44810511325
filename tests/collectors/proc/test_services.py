"""Which processes count as the machine's services, and which as kvtop's own."""

from __future__ import annotations

import pytest

from kvtop.collectors.proc.services import ServiceMeter
from kvtop.model.events import MachineActivity
from tests.collectors.helpers import processes

pytestmark = pytest.mark.live


def pids_of_services(meter: ServiceMeter) -> set[int]:
    meter.begin()
    machine = meter.add_to(MachineActivity(1.0, 1.0, 0.0, 2))
    return {pid for activity in machine.services for pid in activity.service.pids}


def test_a_helper_that_is_not_registered_yet_is_no_service() -> None:
    meter = ServiceMeter()

    with processes(("sleep", "60")) as (helper,):
        assert helper.pid not in pids_of_services(meter)


def test_an_inherited_child_is_a_service() -> None:
    with processes(("sleep", "60")) as (server,):
        assert server.pid in pids_of_services(ServiceMeter())
