"""Prometheus's own tool accepts the examples, and the alerts fire when they should."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import ROOT
from tests.fleet.prometheus.helpers import needs_promtool, promtool

EXAMPLES = ROOT / "examples/prometheus"


@pytest.mark.live
@needs_promtool
def test_the_configuration_is_valid() -> None:
    promtool("check", "config", EXAMPLES / "prometheus.yml")


@pytest.mark.live
@needs_promtool
def test_the_alert_rules_are_valid() -> None:
    promtool("check", "rules", EXAMPLES / "alerts.yml")


@pytest.mark.live
@needs_promtool
def test_the_alerts_pass_their_unit_tests() -> None:
    promtool("test", "rules", EXAMPLES / "alerts_test.yml")


def test_every_alert_has_a_unit_test() -> None:
    alerts = re.findall(r"alert: (\w+)", (EXAMPLES / "alerts.yml").read_text())
    tested = re.findall(r"alertname: (\w+)", (EXAMPLES / "alerts_test.yml").read_text())

    assert set(alerts) == set(tested)
