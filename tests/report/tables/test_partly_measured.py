"""A port may have both connections that can be measured and multiplexed ones."""

from __future__ import annotations

from kvtop.analysis.requests.routes import Traffic, served_traffic
from kvtop.model.events import ServedRequests
from kvtop.report.blocks import Text
from kvtop.report.sections.requests import endpoint_blocks
from kvtop.report.tables.route_table import RequestSummary
from kvtop.report.tables.routes import route_rows, total_row, traffic_rows
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.served import route

PORT = "port 8010"


def partly_measured() -> Traffic:
    served = ServedRequests(1.0, 1.0, 1.0, (route(PORT, 0.01, 5),), multiplexed=(PORT,))
    traffic = served_traffic(Scenario().event(served).state)
    assert traffic is not None
    return traffic


def test_the_port_has_one_row_which_says_so() -> None:
    [row] = traffic_rows(partly_measured())

    assert (row.name, row.remark) == (PORT, "only partly measured")


def test_a_report_does_not_call_all_of_its_requests_not_measurable() -> None:
    traffic = partly_measured()
    summary = RequestSummary(total_row(traffic), route_rows(traffic), traffic.multiplexed, 1.0)

    blocks = list(endpoint_blocks(summary, max_routes=5))

    assert Text(f"some requests on {PORT} are not measurable: multiplexed") in blocks


def test_a_port_is_not_called_unmeasurable_beside_routes_that_may_be_on_it() -> None:
    served = ServedRequests(1.0, 1.0, 1.0, (route("/KV/Put", 0.01, 5),), multiplexed=(PORT,))
    traffic = served_traffic(Scenario().event(served).state)
    assert traffic is not None

    assert traffic_rows(traffic)[-1].remark.startswith("other requests")
