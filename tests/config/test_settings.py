"""Options: the precedence of their sources, and one clear message for each bad value."""

from __future__ import annotations

import argparse
import re
from pathlib import Path

import pytest

from kvtop.config.options import THEMES
from kvtop.config.settings import OPTIONS, Config, UsageError, add_options, config_path, load
from tests.environment import NOBODY
from tests.machine import on_machine


def flags(*argv: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    add_options(parser)
    return parser.parse_args(argv)


@pytest.fixture
def home(tmp_path: Path) -> dict[str, str]:
    return {"HOME": str(tmp_path)}


def write_file(environ: dict[str, str], text: str) -> None:
    path = config_path(environ)
    path.parent.mkdir(parents=True)
    path.write_text(text)


def test_defaults_apply_when_nothing_is_set(home: dict[str, str]) -> None:
    assert load(flags(), home) == Config()


@pytest.mark.parametrize("argv", [["--attach", "12,34"], ["--attach", "12", "--attach", "34"]])
def test_a_list_may_be_given_in_parts(home: dict[str, str], argv: list[str]) -> None:
    assert load(flags(*argv), home).attach == (12, 34)


def test_help_shows_the_declared_default() -> None:
    help_by_name = {option.name: option.help for option in OPTIONS}
    assert help_by_name["clients"].endswith(f"(default: {Config().clients})")
    assert not any("{default" in text for text in help_by_name.values())


def test_flag_beats_environment_beats_file(home: dict[str, str]) -> None:
    write_file(home, "clients = 2\nvalue_size = 64\nkeys = 5\n")
    home |= {"KVTOP_CLIENTS": "3", "KVTOP_VALUE_SIZE": "128"}
    config = load(flags("--clients", "4"), home)
    assert (config.clients, config.value_size, config.keys) == (4, 128, 5)


def test_xdg_config_home_is_respected(tmp_path: Path) -> None:
    environ = {"HOME": "/nonexistent", "XDG_CONFIG_HOME": str(tmp_path)}
    write_file(environ, "readonly = true\nattach = [1, 2]\n")
    config = load(flags(), environ)
    assert config.readonly
    assert config.attach == (1, 2)


@pytest.mark.live
def test_a_config_file_in_an_inaccessible_home_is_ignored(tmp_path: Path) -> None:
    home = {"HOME": "/mnt"}
    write_file({"HOME": str(tmp_path)}, "clients = 2")
    file = config_path({"HOME": str(tmp_path)})

    def refusal() -> str:
        with pytest.raises(UsageError) as refused:
            load(flags(), home)
        return str(refused.value)

    tmp_path.chmod(0o755)
    file.chmod(0o600)
    mounts = {"/mnt": tmp_path}
    assert re.search("cannot read .*: Permission denied", on_machine(mounts, refusal, NOBODY))
    file.parent.chmod(0o700)
    assert on_machine(mounts, lambda: load(flags(), home), NOBODY) == Config()


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--mix", "80"], "--mix '80': must be READ:WRITE"),
        (["--mix", "0:0"], "not both 0"),
        (["--nodes", "2"], "must be odd"),
        (["--clients", "many"], "must be a number"),
        (["--clients", "0"], "must be from 1 to 1,024"),
        (["-F", "0"], "must be from 1 to 10,000"),
        (["--attach", "./x"], "must be PIDs, names or ports"),
        (["--attach", ":http"], "must have a port from 1 to 65535"),
        (["--attach", "nginx", "-a"], "mutually exclusive"),
        (["--attach", "0"], "must be PIDs"),
        (["--call-graph", "magic"], "must be one of auto, fp, dwarf"),
        (["--refresh", "0.01"], "must be from 0.1 to 10"),
        (["--theme", "pink"], "must be one of auto, dark, light, ansi"),
        (["--refresh", "nan"], "must be a number"),
        (["--refresh", "1min"], "must be from 0.1 to 10 seconds"),
        (["--attach", "1", "--rate", "50"], "--rate only applies to a cluster that kvtop starts"),
    ],
)
def test_a_bad_flag_gets_a_one_line_error(
    home: dict[str, str], argv: list[str], message: str
) -> None:
    with pytest.raises(UsageError) as caught:
        load(flags(*argv), home)
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("clients = ", "not valid TOML"),
        ("color = 1", "unknown option 'color'"),
        ("rate = 'fast'", "must be a number"),
    ],
)
def test_bad_files_name_the_file(home: dict[str, str], text: str, message: str) -> None:
    write_file(home, text)
    with pytest.raises(UsageError) as caught:
        load(flags(), home)
    assert message in str(caught.value)
    assert str(config_path(home)) in str(caught.value)


def test_bad_environment_names_the_variable(home: dict[str, str]) -> None:
    with pytest.raises(UsageError, match="KVTOP_RATE '-1'"):
        load(flags(), home | {"KVTOP_RATE": "-1"})


def test_debug_with_and_without_a_file(home: dict[str, str]) -> None:
    assert load(flags("--debug", "x.log"), home).debug == Path("x.log")
    state = Path(home["HOME"], ".local/state/kvtop/debug.log")
    assert load(flags("--debug"), home).debug == state
    home |= {"XDG_STATE_HOME": "/state", "KVTOP_DEBUG": "auto"}
    assert load(flags(), home).debug == Path("/state/kvtop/debug.log")


@pytest.mark.parametrize("flag", ["--batch", "--json", "--once"])
def test_report_flags_make_the_run_headless(home: dict[str, str], flag: str) -> None:
    assert not load(flags(), home).headless
    assert load(flags(flag), home).headless


def test_a_dash_is_not_taken_for_the_name_of_a_report_file(home: dict[str, str]) -> None:
    with pytest.raises(UsageError, match="use /dev/stdout"):
        load(flags("--report", "-"), home)


@pytest.mark.parametrize(("name", "command"), [("run.html", "report"), ("RUN.SVG", "flame")])
def test_a_text_report_is_not_written_under_the_name_of_a_page(
    home: dict[str, str], name: str, command: str
) -> None:
    with pytest.raises(UsageError, match=f"then run kvtop {command}"):
        load(flags("--report", name), home)


def test_completion_choices_match_the_parser() -> None:
    for option in OPTIONS:
        for choice in option.choices:
            assert option.parse(choice) == choice
        if option.choices:
            with pytest.raises(ValueError):
                option.parse("no such choice")


def test_every_option_is_a_field_and_every_field_an_option() -> None:
    # The command comes after `--`, from nowhere else. The others follow from options.
    derived = {"command", "counted", "services", "sockets", "keeps_rates", "first_owners"}
    derived.add("has_exact_frequency")
    assert {option.name for option in OPTIONS} == set(Config.__slots__) - derived


def test_the_documented_config_file_loads_and_all_themes_are_documented(
    home: dict[str, str],
) -> None:
    text = (Path(__file__).parents[2] / "docs" / "reference.md").read_text()
    write_file(home, text.partition("```toml\n")[2].partition("```")[0])
    config = load(flags(), home)
    assert (config.theme, config.mix, config.no_mouse) == ("ansi", (80, 20), True)
    for theme in THEMES:
        assert f"`{theme}`" in text


@pytest.mark.parametrize("name", [".", "to/be/made"])
def test_the_data_directory_may_exist_or_not(
    home: dict[str, str], tmp_path: Path, name: str
) -> None:
    assert load(flags("--dir", str(tmp_path / name)), home).dir == tmp_path / name


@pytest.mark.parametrize("name", ["file", "file/below", "dangling"])
def test_a_data_directory_blocked_by_a_file_is_rejected(
    home: dict[str, str], tmp_path: Path, name: str
) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "dangling").symlink_to("nowhere")
    with pytest.raises(UsageError, match=r"^--dir .* is not a directory.$"):
        load(flags("--dir", str(tmp_path / name)), home)


@pytest.mark.live
def test_a_data_directory_that_cannot_be_created_is_rejected() -> None:
    def refused() -> None:
        with pytest.raises(UsageError, match="is not writable"):
            load(flags("--dir", "/usr/none"), {"HOME": "/nonexistent"})

    on_machine({}, refused, NOBODY)


def test_the_output_directory_must_exist(home: dict[str, str], tmp_path: Path) -> None:
    assert load(flags("--output-dir", str(tmp_path)), home).output_dir == tmp_path
    with pytest.raises(UsageError, match="no such directory"):
        load(flags("--output-dir", str(tmp_path / "typo")), home)


def test_a_recording_needs_its_suffix(home: dict[str, str]) -> None:
    assert load(flags("-o", "run.kvtop"), home).record == Path("run.kvtop")
    with pytest.raises(UsageError, match=r"must end in \.kvtop, for example run\.kvtop"):
        load(flags("-o", "run.svg"), home)


@pytest.mark.parametrize(
    "argv", [["42", "43"], ["-p", "42", "43"], ["--attach", "42,43"], ["--pid", "42,43"]]
)
def test_pids_may_be_positional_or_follow_a_flag(home: dict[str, str], argv: list[str]) -> None:
    assert load(flags(*argv), home).attach == (42, 43)


@pytest.mark.parametrize(
    ("text", "seconds"), [("30", 30), ("30s", 30), ("2m", 120), ("500ms", 0.5)]
)
def test_a_duration_may_have_a_unit(home: dict[str, str], text: str, seconds: float) -> None:
    assert load(flags("--duration", text), home).duration == seconds


def test_range_errors_avoid_scientific_notation(home: dict[str, str]) -> None:
    with pytest.raises(UsageError, match=r"must be from 0\.1 to 10,000,000\.$"):
        load(flags("--duration", "1e9"), home)


def test_sampling_options_use_the_short_flags_of_perf(home: dict[str, str]) -> None:
    config = load(flags("-e", "{cpu-clock,page-faults}", "-c", "1000", "-D", "250"), home)
    assert (config.event, config.period, config.delay) == ("{cpu-clock,page-faults}", 1000, 250)


@pytest.mark.parametrize("mode", ["auto", "fp", "dwarf", "lbr", "dwarf,8192"])
def test_valid_call_graph_modes_are_accepted(home: dict[str, str], mode: str) -> None:
    assert load(flags("--call-graph", mode), home).call_graph == mode


@pytest.mark.parametrize("mode", ["dwarf,7", "dwarf,65536", "fp,8192", "dwarf,"])
def test_invalid_call_graph_modes_are_rejected(home: dict[str, str], mode: str) -> None:
    with pytest.raises(UsageError, match="--call-graph"):
        load(flags("--call-graph", mode), home)
