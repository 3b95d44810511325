"""Measure how long the cluster is unavailable after its leader is killed with SIGKILL.

    python -m benchmarks.store_failover [--kills 50]

It prints the median, the 90th percentile and the maximum of the time from the kill to the next
acknowledged write.
"""

from __future__ import annotations

import argparse
import math
import statistics
import sys
import time

from benchmarks.tables import Line, show
from kvtop.workload.clerk.clerk import SyncClerk
from kvtop.workload.supervisor.protocol import Kill, Restart, Serving, Start
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    outages = []
    with (
        TemporaryCluster(Start(no_stress=True)) as cluster,
        SyncClerk(cluster.addresses, deadline=30.0) as clerk,
    ):
        for number in range(arguments.kills):
            for _ in range(20):
                clerk.put(b"key", b"%d" % number)
            old_leader = cluster.leader
            killed_at = time.monotonic()
            cluster.send(Kill(old_leader))
            clerk.put(b"key", b"after %d" % number)
            outages.append(time.monotonic() - killed_at)
            while cluster.leader == old_leader:
                cluster.wait_for(Serving)
            cluster.send(Restart(old_leader))
            time.sleep(0.5)  # Let it catch up, so that a quorum survives the next kill.
    result: Line = {
        "kills_of_the_leader": len(outages),
        "median_ms": statistics.median(outages) * 1e3,
        "p90_ms": sorted(outages)[math.ceil(0.9 * len(outages)) - 1] * 1e3,
        "worst_ms": max(outages) * 1e3,
    }
    show("to the next acknowledged write", [result], arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
