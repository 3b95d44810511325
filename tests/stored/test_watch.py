"""A directory of ``kvtop watch``, its spool and the ClickHouse tables, as 3.3 wrote them."""

import pytest

from kvtop.cli.main import main
from kvtop.commands.watch.push.pusher import Pusher
from kvtop.commands.watch.push.spool import Spool
from kvtop.fleet.clickhouse.address import parse_destination
from kvtop.fleet.clickhouse.client import Login
from kvtop.fleet.clickhouse.read import open_fleet
from kvtop.formats.recording.files import RecordingFiles, recordings_in
from kvtop.formats.recording.reader import Recording
from tests.fleet.clickhouse.hosts import total_samples
from tests.fleet.clickhouse.servers import PROGRAM, TIMEOUT_SECONDS, running_shards
from tests.stored import FILES, unpack

SAMPLES, REQUESTS = 23, 115
INCIDENT = "p99 61 ms; meanwhile: Serving 16 req/s"


@pytest.fixture
def directory(tmp_path):
    unpack("watch.tar.xz", tmp_path)
    return tmp_path / "watch"


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if PROGRAM is None:
        pytest.skip("clickhouse-server is not installed")
    with running_shards(tmp_path_factory.mktemp("clickhouse"), 1) as [only]:
        yield only


def push_spool(directory, url):
    spool = Spool(directory / "spool", 1e9)
    pusher = Pusher(parse_destination(url), Login(), spool, 1, print)
    pusher.start()
    pusher.close(TIMEOUT_SECONDS)
    assert not spool


def assert_whole(url):
    reader = open_fleet(f"{url}&env=prod&from=2027-01-04&to=2027-01-07")
    assert total_samples(reader.profile()) == SAMPLES
    details = reader.details()
    assert [incident.text[: len(INCIDENT)] for incident in details.incidents] == [INCIDENT]
    assert [(route.name, route.count) for route in details.routes] == [("GET /cart", REQUESTS)]


def test_the_incident_is_listed(directory, capsys):
    assert main(["watch", "--list", "--output-dir", str(directory)]) == 0

    assert INCIDENT in capsys.readouterr().out


def test_the_segment_has_all_samples(directory):
    [segment] = recordings_in(directory)

    assert len(Recording.open(segment).load_state().ring) == SAMPLES


def test_the_limits_apply_to_these_files(directory):
    assert {path.suffix for path in directory.glob("*-*")} == {".kvtop", ".html"}
    files = RecordingFiles(directory, size=1, keep=0)

    files.next_incident_path(0)
    files.next_path(0)

    assert list(directory.glob("*-*")) == []


@pytest.mark.live
def test_the_spool_is_delivered(directory, server):
    url = f"clickhouse://{server.name}/new?service=shop"

    push_spool(directory, url)

    assert_whole(url)


@pytest.mark.live
def test_the_tables_are_read_and_take_more_rows(directory, server):
    for statement in (FILES / "clickhouse.sql").read_text().splitlines():
        server.client.execute(statement)
    url = f"clickhouse://{server.name}/kvtop?service=shop"
    assert_whole(url)

    push_spool(directory, url)  # The tables have these rows already, so they count once.

    assert_whole(url)
