"""``--otlp``: kvtop receives a service's OpenTelemetry spans and names the slow one."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from kvtop.workload.supervisor.plan import free_ports
from tests.e2e.reports import Report, reports_until

SERVICE = """
import time
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(), schedule_delay_millis=200))
tracer = provider.get_tracer("service")
while True:
    with tracer.start_as_current_span("GET /report"), tracer.start_as_current_span("render"):
        time.sleep(0.08)
"""


def names_the_render_span(reports: list[Report]) -> bool:
    return any('in span "render"' in finding["headline"] for finding in reports[-1]["findings"])


@pytest.mark.e2e
def test_a_finding_names_the_span_that_makes_requests_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = tmp_path / "service.py"
    service.write_text(SERVICE)
    (port,) = free_ports(1)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
    options = ["--otlp", str(port), "--runtime-frames", "off"]

    reports_until(names_the_render_span, *options, "--", sys.executable, str(service))
