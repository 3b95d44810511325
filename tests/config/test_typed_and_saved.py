"""Settings and values give the same result, however people type or save them."""

import gzip
from argparse import Namespace
from pathlib import Path

import pytest

from kvtop.cli.main import main
from kvtop.collectors.cluster.catalog import path_of
from kvtop.collectors.cluster.description import load_description
from kvtop.config.settings import OPTIONS, UsageError, read_options
from kvtop.config.values import InvalidValue, processes, storage_size, time_offset
from kvtop.fleet.clickhouse.client import PASSWORD_FILE_VARIABLE, Login
from kvtop.util.text_files import MAX_SETTINGS_BYTES
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.supervisor.cluster_config import ConfigError, load_config

OPTIONS_BY_NAME = {option.name: option for option in OPTIONS}
ONE_NODE = '[[node]]\nhost = "127.0.0.1"\nport = 7000\n'
PERF_TEXT = "app 7/7 1.0: 1 cycles:\n\t    4005d0 解析 (/bin/app)\n\t    4004b0 main (/bin/app)\n\n"


@pytest.fixture(
    params=[
        ("utf-8", "\r\n"),
        ("utf-8", "\r"),
        ("utf-8-sig", "\n"),
        ("utf-16", "\r\n"),
        ("utf-16-le", "\n"),
        ("utf-16-be", "\r"),
    ],
    ids=repr,
)
def save(request, tmp_path):
    """A function that saves a text as some editor would, and returns the file's path."""
    encoding, line_end = request.param

    def write(name, text):
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding, newline=line_end)
        return path

    return write


def user_settings(config_home):
    return read_options(Namespace(), OPTIONS_BY_NAME, {"XDG_CONFIG_HOME": str(config_home)})


def write_user_settings(config_home, text):
    (config_home / "kvtop").mkdir(parents=True)
    (config_home / "kvtop" / "config.toml").write_text(text)


def test_the_users_settings_are_read(save, tmp_path):
    save("kvtop/config.toml", '# 主题\ntheme = "ansi"\nclients = 3\n')

    assert user_settings(tmp_path) == {"theme": "ansi", "clients": 3}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("test.conf", "# 节点\nnode0ip=127.0.0.1\nnode0port=7000\n"),
        ("test.conf", "node0ip = \"127.0.0.1\"\nnode0port='7000' # RPC\n"),
        ("cluster.toml", ONE_NODE),
        ("CLUSTER.TOML", ONE_NODE),
    ],
)
def test_a_list_of_nodes_is_read(save, name, text):
    assert load_config(save(name, text)).addresses == {0: NodeAddress("127.0.0.1", 7000)}


def test_a_description_is_read(save):
    shipped = path_of("etcd")

    saved = load_description(save("etcd.toml", shipped.read_text()))

    assert saved.settings == load_description(shipped).settings


def test_a_password_file_is_read(save):
    login = Login.from_environment({PASSWORD_FILE_VARIABLE: str(save("password", "pa55 é\n"))})

    assert login.password == "pa55 é".encode()


@pytest.mark.parametrize("is_gzipped", [False, True])
@pytest.mark.parametrize(
    ("text", "stack"), [("main;解析 1\n", "main;解析"), (PERF_TEXT, "app;main;解析")]
)
def test_a_profile_is_read_past_its_head(save, capsys, text, stack, is_gzipped):
    path = save("profile.txt", 8000 * text)
    if is_gzipped:
        path.write_bytes(gzip.compress(path.read_bytes(), 0))

    assert main(["flame", str(path), "--format", "folded"]) == 0

    assert capsys.readouterr().out == f"{stack} 8000\n"


def flame_of_speedscope(directory, name, index):
    profile = f'{{"type": "sampled", "samples": [[0, {index}]], "weights": [5]}}'
    frames = f'[{{"name": "main"}}, {{"name": {name}}}]'
    path = directory / "profile.json"
    path.write_text(f'{{"shared": {{"frames": {frames}}}, "profiles": [{profile}]}}')
    return main(["flame", str(path), "--format", "folded"])


@pytest.mark.parametrize(
    ("name", "index", "stack"), [('"parse"', "1.0", "main;parse"), ("null", "1", "main;[unknown]")]
)
def test_speedscope_values_are_read_as_javascript_reads_them(tmp_path, capsys, name, index, stack):
    assert flame_of_speedscope(tmp_path, name, index) == 0

    assert capsys.readouterr().out == f"{stack} 5\n"


@pytest.mark.parametrize(("index", "place"), [("-1", "samples[0][1]"), ("1,", "line 1 column")])
def test_the_damage_in_a_speedscope_file_is_located(tmp_path, capsys, index, place):
    assert flame_of_speedscope(tmp_path, '"parse"', index) == 2

    assert place in capsys.readouterr().err


def test_a_comment_in_a_legacy_encoding_is_skipped(tmp_path):
    path = tmp_path / "test.conf"
    path.write_text("# 节点\nnode0ip=127.0.0.1\nnode0port=7000\n", "gbk")

    assert load_config(path).addresses == {0: NodeAddress("127.0.0.1", 7000)}


@pytest.mark.parametrize("value", ['"127.0.0.1', "“127.0.0.1”", "127.0.0.1\u200b", '""'])
def test_a_stray_character_does_not_become_part_of_a_host(tmp_path, value):
    path = tmp_path / "test.conf"
    path.write_text(f"node0port=7000\nnode0ip={value}\n")

    with pytest.raises(ConfigError, match=r"test\.conf:2: expected nodeNip=HOST"):
        load_config(path)


def test_an_endless_settings_file_is_refused():
    with pytest.raises(ConfigError, match=f"at most {MAX_SETTINGS_BYTES // 10**6} MB"):
        load_config(Path("/dev/zero"))


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("heartbeat", "40ms", 40),
        ("election_timeout", "0.5s", 500),
        ("delay", "1min", 60_000),
        ("duration", "1min", 60),
        ("duration", "2 Hours", 7200),
        ("refresh", "100ms", 0.1),
        ("keys", "1k", 1000),
        ("keys", "2.5M", 2_500_000),
        ("keys", "10,000", 10_000),
        ("keys", "1e6", 1_000_000),
        ("value_size", "1KB", 1000),
        ("value_size", "4kib", 4096),
        ("frequency", "99Hz", 99),
        ("frequency", "1k", 1000),
    ],
)
def test_a_value_may_have_a_unit(name, text, value):
    assert OPTIONS_BY_NAME[name].parse(text) == value


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("duration", "1,500", "must be a number"),
        ("duration", "1M", "unit .us, ms, s, min, h, d, w."),
        ("keys", "5s", "unit .k, M."),
        ("keys", "1.0005k", "whole number"),
        ("heartbeat", "1h", "ms"),
        ("value_size", "2MB", "to 1,048,576 bytes"),
    ],
)
def test_a_value_that_could_be_misread_is_refused(name, text, reason):
    with pytest.raises(InvalidValue, match=reason):
        OPTIONS_BY_NAME[name].parse(text)


def test_sizes_and_positions_take_the_same_units():
    assert (storage_size("5g"), time_offset("2min")) == (5e9, 120)


@pytest.mark.parametrize("separator", [" ", "\n", ", ", "\r\n"])
def test_pids_are_read_as_pidof_and_pgrep_print_them(separator):
    assert processes(f"12{separator}34\n") == (12, 34)


def test_a_name_may_contain_a_space():
    assert processes("worker 2,34") == ("worker 2", 34)


def test_a_tilde_means_the_home_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/user")
    write_user_settings(tmp_path, 'dir = "~/data"\noutput_dir = "~"\nrecord = "~/a.kvtop"')

    assert user_settings(tmp_path) == {
        "dir": Path("/home/user/data"),
        "output_dir": Path("/home/user"),
        "record": Path("/home/user/a.kvtop"),
    }


def test_a_relative_data_directory_starts_at_the_settings_file(tmp_path):
    write_user_settings(tmp_path, 'dir = "data"')

    assert user_settings(tmp_path) == {"dir": tmp_path / "kvtop" / "data"}


@pytest.mark.parametrize("directory", ["data", "~/data"])
class TestAStoreInTheWorkingDirectory:
    @pytest.fixture(autouse=True)
    def store(self, tmp_path, monkeypatch, directory):
        (tmp_path / directory / "node0").mkdir(parents=True)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("HOME", str(tmp_path / "home"))

    def test_stops_the_demo_from_starting_empty(self, tmp_path, directory):
        write_user_settings(tmp_path, f'dir = "{directory}"')

        with pytest.raises(UsageError, match=f"there is a store in {tmp_path / directory}"):
            user_settings(tmp_path)

    def test_stops_raft_server_from_starting_empty(self, tmp_path, directory, capsys):
        config = tmp_path / "etc" / "cluster.toml"
        config.parent.mkdir()
        config.write_text(f'dir = "{directory}"\n{ONE_NODE}')

        assert main(["--config", str(config)], "raft_server") == 2

        assert f"there is a store in {tmp_path / directory}" in capsys.readouterr().err
        assert list(config.parent.iterdir()) == [config]


@pytest.mark.parametrize(
    "text",
    ["nodes = " + "[" * 5000, "nodes = " + "9" * 5000, r'report = "a\u0000b"'],
    ids=["nested", "long number", "null"],
)
def test_absurd_settings_are_refused(text, tmp_path):
    write_user_settings(tmp_path, text)

    with pytest.raises(UsageError):
        user_settings(tmp_path)
    with pytest.raises(ConfigError):
        load_config(tmp_path / "kvtop" / "config.toml")
