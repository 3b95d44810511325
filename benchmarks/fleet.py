"""Simulate a fleet that pushes to two ClickHouse shards: its disk space, and the time to read it.

    python -m benchmarks.fleet [--hosts 1000] [--minutes 60] [--stacks 20000] [--rounds 3]

Each host keeps one core busy and samples it at 19 Hz, the default of ``kvtop watch``. Its samples
come from a synthetic service with about 25 frames per stack, and it serves 10 routes. To save time,
each minute of a host is one of 500 that are drawn in advance, and many are inserted together.
"""

from __future__ import annotations

import argparse
import itertools
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean, median

from msgspec.structs import replace

from benchmarks.cpu_clock import cpu_seconds
from benchmarks.micro.profile import make_fold
from benchmarks.tables import Line, show
from kvtop.config.settings import DEFAULT_WATCH_FREQUENCY
from kvtop.fleet.clickhouse.address import parse_destination
from kvtop.fleet.clickhouse.batch import CPU_EVENT, RowBatch, frame_text
from kvtop.fleet.clickhouse.client import ClickHouseClient, Login, Row
from kvtop.fleet.clickhouse.schema import STACKS, TABLES, create_tables
from kvtop.fleet.clickhouse.write import insert_batches
from kvtop.model.profile.stacks import StackTable
from kvtop.util.histogram import Histogram
from tests.fleet.clickhouse.servers import PROGRAM, Server, cluster_url, running_shards

DATABASE = "kvtop"
DISTINCT_MINUTES = 500
ROUTES, REQUESTS_PER_ROUTE = 10, 600
MINUTES_PER_DAY = 1440
STATEMENT_SECONDS = 600


def draw_minutes(url: str, stacks: int, count: int) -> list[RowBatch]:
    """Return batches with the samples and requests of one minute each."""
    rng, table = random.Random(1), StackTable()
    weights = make_fold(table, stacks)
    texts = [frame_text(table.frame(frame)) for frame in range(table.frame_count)]
    population, cumulative = list(weights), list(itertools.accumulate(weights.values()))
    minutes = []
    for _ in range(count):
        batch = RowBatch.empty(parse_destination(url), "", time.time())
        drawn = rng.choices(population, cum_weights=cumulative, k=60 * DEFAULT_WATCH_FREQUENCY)
        samples = {
            batch.add_stack("shop", [texts[frame] for frame in table.frames(stack)]): number
            for stack, number in Counter(drawn).items()
        }
        hashes, period = sorted(samples), 10**9 // DEFAULT_WATCH_FREQUENCY
        profile = {"event": CPU_EVENT, "seconds": 60, "request_seconds": 60, "stacks": hashes}
        profile["samples"] = [samples[key] for key in hashes]
        profile["nanoseconds"] = [samples[key] * period for key in hashes]
        batch.profiles = [profile]
        batch.requests = [draw_requests(rng, f"GET /route{route}") for route in range(ROUTES)]
        minutes.append(batch)
    return minutes


def draw_requests(rng: random.Random, route: str) -> Row:
    histogram = Histogram()
    for _ in range(REQUESTS_PER_ROUTE):
        histogram.add(rng.lognormvariate(-5, 0.5))
    buckets = sorted(histogram.buckets)
    return {
        "route": route,
        "responses": histogram.count,
        "max_seconds": histogram.maximum,
        "buckets": buckets,
        "counts": [histogram.buckets[bucket] for bucket in buckets],
    }


def fill(
    client: ClickHouseClient, drawn: list[RowBatch], hosts: int, minutes: int, end: int
) -> None:
    rng = random.Random(2)
    create_tables(client)
    for unix_time in range(end - 60 * minutes, end, 60):
        is_first_of_day = unix_time == end - 60 * minutes or unix_time % 86_400 == 0
        if is_first_of_day:
            only_stacks = (replace(batch, profiles=[], requests=[]) for batch in drawn)
            insert_batches(client, [replace(batch, time=unix_time) for batch in only_stacks])
        batches = [
            replace(
                rng.choice(drawn), host=f"web{n}", time=unix_time, id=rng.getrandbits(64), stacks=[]
            )
            for n in range(hosts)
        ]
        insert_batches(client, batches)


def measure_space(servers: list[Server], hosts: int, minutes: int) -> Iterator[Line]:
    """Extrapolate to a day. The hosts share the stacks, which are stored once a day."""
    for table in TABLES[:-1]:
        sql = (
            "SELECT bytes_on_disk FROM system.parts "
            f"WHERE active AND database = '{DATABASE}' AND table = '{table.name}_local'"
        )
        parts = [row for server in servers for row in server.client.select(sql)]
        size = sum(int(row["bytes_on_disk"]) for row in parts)
        per_day = size if table is STACKS else size * MINUTES_PER_DAY / minutes
        yield {"table": table.name, "MB": size / 1e6, "MB_per_host_and_day": per_day / hosts / 1e6}


def measure_command(name: str, arguments: list[str], servers: list[Server], rounds: int) -> Line:
    """Return the medians of a command's wall time and CPU times, including its start."""

    def clocks() -> tuple[float, float, float]:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        server_cpu = sum(cpu_seconds(server.process.pid) for server in servers if server.process)
        return time.monotonic(), usage.ru_utime + usage.ru_stime, server_cpu

    runs = []
    for _ in range(rounds):
        before = clocks()
        command = [sys.executable, "-m", "kvtop", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        runs.append([after - start for start, after in zip(before, clocks(), strict=True)])
    wall, own_cpu, server_cpu = map(median, zip(*runs, strict=True))
    return {"command": name, "wall_s": wall, "kvtop_CPU_s": own_cpu, "ClickHouse_CPU_s": server_cpu}


def wait_for_merges(servers: list[Server]) -> None:
    while any(server.client.select("SELECT table FROM system.merges") for server in servers):
        time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=1000)
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--stacks", type=int, default=20_000, help="distinct stacks of the service")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if PROGRAM is None:
        parser.error("clickhouse-server is not installed")

    with tempfile.TemporaryDirectory() as directory, running_shards(Path(directory)) as servers:
        url = cluster_url(servers, DATABASE)
        client = ClickHouseClient(parse_destination(url).address, Login(), STATEMENT_SECONDS)
        count = min(DISTINCT_MINUTES, options.hosts * options.minutes)
        drawn = draw_minutes(url, options.stacks, count)
        fill(client, drawn, options.hosts, options.minutes, end=int(time.time()) // 60 * 60)
        wait_for_merges(servers)

        minute = {
            "distinct_stacks": fmean(len(batch.stacks) for batch in drawn),
            "kB_in_the_spool": fmean(len(batch.to_bytes()) for batch in drawn[:20]) / 1e3,
        }
        show("One minute of one host", [minute], options.json)
        show("Disk space", measure_space(servers, options.hosts, options.minutes), options.json)
        url += f"&from={options.minutes + 60}m"
        commands = {
            "flame, all hosts": ["flame", url],
            "flame, one host": ["flame", f"{url}&host=web0"],
            "diff, one host against the rest": ["diff", f"{url}&host!=web0", f"{url}&host=web0"],
        }
        times = (measure_command(*entry, servers, options.rounds) for entry in commands.items())
        show("Reading", times, options.json)


if __name__ == "__main__":
    main()
