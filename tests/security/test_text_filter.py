"""Every text field of every event has a rule, and secrets and output stay out of a run."""

from __future__ import annotations

import asyncio
import gzip
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
from msgspec import Struct

from kvtop.collectors.requests.protocols.paths import route_label
from kvtop.config.settings import Config
from kvtop.model.events import (
    Event,
    LogLine,
    Marker,
    MarkerKind,
    NodeProbes,
    Role,
    SourceExcerpt,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunInfo, RunState
from kvtop.model.text_filter import RULES, filtered, is_record
from kvtop.session.base import Session
from kvtop.session.recorder import Recorder
from kvtop.targets.attach import target_of
from tests.collectors.helpers import processes, read_line, send_line

TOKEN = "q7Xf2LmN9pRt4VbK8sWd3HyZ"


def text_fields(hint: Any, field: str = "") -> Iterator[str]:
    if is_record(hint):
        for name, inner in get_type_hints(hint).items():
            yield from text_fields(inner, f"{hint.__name__}.{name}")
    elif hint in (str, bytes, Any, object):
        yield field
    else:
        for argument in get_args(hint):
            yield from text_fields(argument, field)


def test_every_text_field_has_a_rule() -> None:
    assert set(text_fields(Event)) == RULES.keys(), "update kvtop/model/text_filter.py"


class NewEvent(Struct, frozen=True):
    rows: tuple[tuple[int, str], ...]


def test_field_without_a_rule_gets_the_strictest() -> None:
    event: Any = NewEvent(((1, "kept"), (2, f"got {TOKEN}")))

    assert filtered(event) == NewEvent(((1, "kept"), (2, "got ***")))  # type: ignore[comparison-overlap]


def test_node_keeps_a_name_that_looks_random() -> None:
    event = NodeProbes(1.0, "3f2b8c1e-9d4a-4b7e-8a61-5c0d2e7f9b13", (), (), 0)

    assert filtered(event) is event


class BareSession(Session):
    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.state = RunState(
            RunInfo("app", "host", "6.1", "6.1", 0.0, 0.0), SampleRing(StackTable())
        )

    async def start(self) -> None: ...

    async def stop(self) -> None: ...


CRASH = Marker(1.0, MarkerKind.EXIT, "node0 exited", "node0", last_output=("card 4111",))


async def test_recording_has_neither_secrets_nor_output(tmp_path: Path) -> None:
    session = BareSession(Config())
    recorder = Recorder(session.state, session.config)
    recorder.start(tmp_path / "run.kvtop")
    session.emit(TargetsChanged(1.0, (Target("app(1)", 1, Role.OTHER, f"app {TOKEN} 80"),)))
    session.emit(SourceExcerpt(1.0, "/app.py", ((1, 'password = "wonderland"'),), ()))
    session.emit(LogLine(1.0, "app", "info", "card 4111", is_output=True))
    session.emit(CRASH)
    await asyncio.sleep(0)
    await recorder.stop()

    recorded = gzip.decompress((tmp_path / "run.kvtop").read_bytes()).decode()
    assert "app *** 80" in recorded and "node0 exited" in recorded
    assert re.findall(f"{TOKEN}|wonderland|card 4111", recorded) == []
    assert session.state.logs.items[0].text == "card 4111"
    assert session.state.markers.items[0] == CRASH


def test_run_without_a_screen_keeps_no_output_for_its_findings() -> None:
    session = BareSession(Config(once=True))

    session.emit(CRASH)

    assert session.state.markers.items[0].last_output == ()


@pytest.mark.live
def test_secret_from_the_environment_of_an_attached_process_is_hidden() -> None:
    start = "DB_PASSWORD=wonderland exec cat - wonderland alice"
    with processes(["bash", "-c", start]) as (process,):
        send_line(process, b"ready")
        assert read_line(process)

        assert target_of(process.pid).command.endswith("*** alice")


@pytest.mark.parametrize(
    ("path", "route"),
    [
        ("/reset/purple-monkey-dish", "/reset/{id}"),
        ("/verify-email/kozvatuwmeqi", "/verify-email/{id}"),
        ("/invite/AmberFalconRiver/accept", "/invite/{id}/accept"),
        ("/d/XkPqabRtwZ.pdf", "/d/{id}.pdf"),
        ("/password/reset/confirm", "/password/reset/confirm"),
        ("/webhooks/github", "/webhooks/github"),
        ("/api/getUserProfile", "/api/getUserProfile"),
        ("/xmlrpc.php", "/xmlrpc.php"),
        ("/.well-known/jwks.json", "/.well-known/jwks.json"),
    ],
)
def test_token_of_letters_does_not_become_a_route(path: str, route: str) -> None:
    assert route_label(b"GET", path.encode()).name == f"GET {route}"
