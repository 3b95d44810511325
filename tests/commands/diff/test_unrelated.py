"""``kvtop diff`` on real recordings of programs that have nothing to do with each other."""

from __future__ import annotations

import json

import pytest

from corpus.case import RECORDINGS
from kvtop.cli.main import main
from kvtop.config.settings import UsageError
from tests.commands.diff.runs import Service, compared

pytestmark = pytest.mark.live

LABEL = "the runs seem to be of different programs"


def headline_of(before: str, after: str, capsys: pytest.CaptureFixture[str]) -> str:
    paths = (str(RECORDINGS / f"{name}.kvtop") for name in (before, after))
    assert main(["diff", *paths, "--format", "json"]) == 0
    return str(json.loads(capsys.readouterr().out)["headline"])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("jsonschema", "n-plus-one", id="a script without functions"),
        pytest.param("redis-server", "jsonschema", id="the service first"),
        pytest.param("shell-script", "n-plus-one", id="a command without symbols"),
        pytest.param("jsonschema", "etcd-delay", id="a service without counted requests"),
    ],
)
def test_a_command_and_an_unrelated_service_get_no_result_and_no_cause(
    before: str, after: str, capsys: pytest.CaptureFixture[str]
) -> None:
    result, *others = headline_of(before, after, capsys).rstrip(".").split("; ")

    assert not result.startswith(("Better", "Worse"))
    assert [clause for clause in others if "busier host" not in clause] == [LABEL]


def test_scripts_that_call_other_packages_are_different_programs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert LABEL in headline_of("jsonschema", "sqlparse", capsys)


def test_a_gate_does_not_pass_on_an_unrelated_service() -> None:
    other = Service(200, 0.005, {"index": 0.001}, file="/srv/wiki.py")

    with pytest.raises(UsageError, match=LABEL):
        compared(Service(), other, "p50>10%")
