"""Runs kvtop's demo with faults: ``faults.py SECONDS:FAULT:NODE... OPTION...``.

FAULT is one that the dashboard injects, such as Kill, or a function of outside.sh, of which kvtop
is told nothing. NODE is its role at the start: leader, follower or follower2.
"""

import asyncio
import re
import subprocess
import sys
import time

from kvtop.__main__ import main
from kvtop.session.cluster.started import ClusterSession
from kvtop.workload.supervisor import protocol

STEPS = [argument for argument in sys.argv if re.fullmatch(r"[\d.]+:\w+:\w+", argument)]
start_session = ClusterSession.start


async def apply_steps(session):
    cluster, started = session._cluster, time.monotonic()
    followers = sorted({"node0", "node1", "node2"} - {cluster.leader})
    nodes = {"leader": cluster.leader, "follower": followers[0], "follower2": followers[1]}
    for step in STEPS:
        seconds, fault, role = step.split(":")
        await asyncio.sleep(started + float(seconds) - time.monotonic())
        if hasattr(protocol, fault):
            assert session.controls is not None
            session.controls.inject(getattr(protocol, fault)(nodes[role]))
        else:
            node = cluster.children[nodes[role]]
            command = "sh", "-e", "outside.sh", fault, str(node.pid), str(node.status_port)
            await asyncio.to_thread(subprocess.run, command, check=True)


async def start_with_faults(session):
    await start_session(session)
    session.faults = asyncio.create_task(apply_steps(session))


ClusterSession.start = start_with_faults
sys.argv = [argument for argument in sys.argv if argument not in STEPS]
sys.exit(main())
