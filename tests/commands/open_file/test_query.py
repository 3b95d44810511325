"""``kvtop FILE --once``: a recording answers without the UI."""

from __future__ import annotations

import gzip
import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from corpus.case import RECORDINGS
from corpus.replay import replay
from kvtop.cli.main import main
from kvtop.report.schemas import REPORT
from tests.collectors.helpers import KVTOP
from tests.docs.pages import ROOT, blocks
from tests.schemas import parse_valid

pytestmark = pytest.mark.live

Ask = Callable[..., str]
MAX_LINES = 99


@pytest.fixture
def ask(capfd: pytest.CaptureFixture[str]) -> Ask:
    """Return the output of a question about a recording of the corpus, or else its error."""

    def answer(name: str, *options: str, exit_code: int = 0) -> str:
        assert main([str(RECORDINGS / f"{name}.kvtop"), *options]) == exit_code
        output = capfd.readouterr()
        return output.err if exit_code else output.out

    return answer


def test_once_prints_the_headline_of_a_live_run(ask: Ask) -> None:
    assert "\nGET /books takes 111 ms: 95% in a loop with 151 calls" in ask("n-plus-one", "--once")


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--once", "--json"])
@pytest.mark.parametrize(
    "line",
    [
        'gzip < "$1" > run.gz; {kvtop} run.gz',
        'cat "$1" | {kvtop} -',
        'gzip < "$1" | {kvtop} -',
        'cat "$1" | {kvtop} /dev/stdin',
    ],
)
def test_a_gzipped_or_piped_recording_answers_as_its_file_does(
    line: str, option: str, tmp_path: Path
) -> None:
    def output_of(line: str) -> bytes:
        script = f"{line.format(kvtop=shlex.join(KVTOP))} {option}"
        command = ["sh", "-c", script, "sh", str(RECORDINGS / "n-plus-one.kvtop")]
        return subprocess.check_output(command, cwd=tmp_path)

    assert output_of(line) == output_of('{kvtop} "$1"')


def test_an_error_names_a_gzipped_recording_and_not_its_copy(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "cut.gz"
    path.write_bytes(gzip.compress((RECORDINGS / "n-plus-one.kvtop").read_bytes()[:300]))

    assert main([str(path), "--once"]) == 2
    assert f"{path} is not a recording" in capfd.readouterr().err


def test_json_follows_the_schema_and_has_the_findings(ask: Ask) -> None:
    report = parse_valid(REPORT, ask("n-plus-one", "--json"))

    assert report["findings"] == replay(RECORDINGS / "n-plus-one.kvtop")["findings"]


def test_a_long_statement_leaves_room_for_its_wait(ask: Ask) -> None:
    words = " ".join(ask("pgbench-locks", "--once").split())

    assert "tid = ? takes up to 50 ms: 94% waiting for a lock in" in words


def test_explain_adds_the_rules(ask: Ask) -> None:
    assert "n-plus-one [describe]: APPLIES" in ask("n-plus-one", "--explain")


@pytest.mark.parametrize(
    ("page", "index", "options"),
    [
        ("diagnosis.md", 0, ("--once",)),
        ("diagnosis.md", -1, ("--explain",)),
        ("recordings.md", 0, ("--function", "describe")),
    ],
)
def test_the_manual_quotes_real_output(
    ask: Ask, page: str, index: int, options: tuple[str, ...]
) -> None:
    quoted = [block.text for block in blocks(ROOT / "docs" / page) if not block.is_shell]

    assert quoted[index].strip() in ask("n-plus-one", *options)


def test_a_function_has_the_share_of_the_table_of_functions(ask: Ask) -> None:
    functions = json.loads(ask("session-store", "--json", "--full"))["profile"]["functions"]
    (percent,) = (
        function["total_percent"] for function in functions if function["symbol"] == "render"
    )

    assert f"total {percent:.1f}%" in ask("session-store", "--function", "render")


def test_a_function_that_mostly_waits_has_the_line_of_its_wait(ask: Ask) -> None:
    assert "22  usleep(70000);" in ask("native-cache", "--function", "main")


def test_a_synchronous_command_of_nodejs_is_not_idle(ask: Ask) -> None:
    text = ask("exec-sync", "--function", "execSync")

    assert "waits for a child process 1.4 s" in text
    assert "idle" not in text


def test_a_builtin_without_a_name_is_no_caller(ask: Ask) -> None:
    assert "15.3%  processTicksAndRejections" in ask("awaits-mixed", "--function", "load")


def test_a_compiled_function_has_the_shares_of_its_lines(ask: Ask) -> None:
    assert "100.0%    14  sink = memset(" in ask("native-cache", "--function", "render")


@pytest.mark.parametrize(
    "name", ["IssuesController#show (issues_controller.rb:110)", "column_value"]
)
def test_a_function_is_found_by_its_place_or_its_last_part(ask: Ask, name: str) -> None:
    assert name.split()[0] in ask("redmine", "--function", name).splitlines()[0]


def test_other_functions_of_the_same_name_are_listed(ask: Ask) -> None:
    assert "also fits IssuesController#show" in ask("redmine", "--function", "show")


def test_a_route_has_its_table_and_its_slowest_request(ask: Ask) -> None:
    answer = ask("redmine", "--route", "/issues/{id}")

    assert "└ IssuesController#show (issues_controller.rb:110)" in answer
    assert "\n512 ms: GET /issues/{id} of puma" in answer


@pytest.mark.parametrize(
    "options", [("--route", "GET /projects/shop/issues"), ("--function", "instrument")]
)
def test_an_answer_about_a_large_program_is_short(ask: Ask, options: tuple[str, ...]) -> None:
    assert len(ask("redmine", *options).splitlines()) <= MAX_LINES


@pytest.mark.parametrize(
    ("option", "name", "closest"),
    [("--function", "descibe", "describe"), ("--route", "GET /book", "GET /books")],
)
def test_an_unknown_name_lists_the_closest(ask: Ask, option: str, name: str, closest: str) -> None:
    assert f"The closest are:\n  {closest}\n" in ask("n-plus-one", option, name, exit_code=2)


def test_the_table_of_a_port_is_about_all_of_its_handlers(ask: Ask) -> None:
    text = ask("login-server", "--route", "port 8000")

    assert re.findall(r"^ *(\d+ ms) .*  total$", text, re.MULTILINE) == ["41 ms"]


def test_an_anonymous_function_is_found_as_the_headline_names_it(ask: Ask) -> None:
    text = ask("group-by-day", "--function", "(anonymous) in groupByDay (timeline.mjs:11)")

    assert text.startswith("(anonymous) (timeline.mjs:11)")


def test_a_function_is_not_its_own_namesake(ask: Ask) -> None:
    assert "also fits" not in ask("price-list", "--function", "operator new")


def test_a_command_has_no_routes(ask: Ask) -> None:
    assert "has no routes" in ask("black", "--route", "/", exit_code=2)


def test_one_function_has_no_json(ask: Ask) -> None:
    assert "--json does not apply" in ask("black", "--json", "--function", "main", exit_code=2)


@pytest.mark.parametrize("options", [("--function", "main"), ("--function=main",)])
def test_a_live_target_must_be_recorded_first(
    capfd: pytest.CaptureFixture[str], options: tuple[str, ...]
) -> None:
    assert main(["1", *options]) == 2
    assert "--function needs a recording" in capfd.readouterr().err


def test_a_route_is_found_by_its_shortened_name(ask: Ask) -> None:
    name = "UPDATE pgbench_branches SET … WHERE bid = ?"

    assert ask("pgbench-locks", "--route", name).startswith("UPDATE pgbench_branches SET bbalance")


def test_a_function_of_a_called_server_is_found(ask: Ask) -> None:
    assert "in a server that the target calls" in ask("wordpress-count", "--function", "JOIN::exec")


def test_a_function_of_a_called_server_says_what_was_measured(ask: Ask) -> None:
    assert "samples of wall-clock time" in ask("login-server", "--function", "Handler.handle")


def test_code_without_symbols_is_no_function(ask: Ask) -> None:
    ask("docx-table", "--function", "code without symbols in etree", exit_code=2)


def test_a_truncated_recording_gets_a_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    whole, part = (RECORDINGS / "tail-route.kvtop").read_bytes(), tmp_path / "part.kvtop"
    part.write_bytes(whole[: len(whole) // 2])

    assert main([str(part), "--once"]) == 0
    assert capfd.readouterr().err.startswith("kvtop: ")
