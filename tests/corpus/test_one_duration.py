"""Every output gives a recording the same length."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.cli.report_input import open_input

RECORDINGS = Path(__file__).parents[2] / "corpus" / "recordings"

pytestmark = pytest.mark.live


@pytest.mark.parametrize("name", ["python-package", "pypiserver-scan", "pip-list"])
def test_the_report_the_page_and_the_flamegraph_have_one_duration(name, capsys):
    path = str(RECORDINGS / f"{name}.kvtop")

    main([path, "--once", "--json"])
    report = json.loads(capsys.readouterr().out)
    page = open_input(path)

    others = [report["profile"]["seconds"], page.recorded.seconds, page.profile.duration]
    assert others == pytest.approx(3 * [report["run"]["seconds"]], abs=0.001)


def test_a_comparison_gives_a_server_the_duration_of_its_report(capsys):
    path = str(RECORDINGS / "pypiserver-scan.kvtop")

    main([path, "--once", "--json"])
    report = json.loads(capsys.readouterr().out)
    main(["diff", path, path, "--format", "json"])
    [run] = json.loads(capsys.readouterr().out)["before"]

    assert run["seconds"] == pytest.approx(report["run"]["seconds"], abs=0.001)
