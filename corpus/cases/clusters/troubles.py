"""Runs kvtop beside a cluster that it has not started, and makes troubles that it is not told of.

    troubles.py --apart --trouble disks=40 --trouble delay=25 --once --duration 14

Unknown options are kvtop's. What the clients measured goes to standard error.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean

from hosts import NODES, Hosts
from stores import Consul, Etcd

TROUBLES = """
disk=N, disks=N, leader-disk=N: one follower's disk, both, or the leader's take N writes a second;
quota=N: the leader gets N% of a CPU; delay=N: packets take N ms; lists=N: N reads a second of all
keys; fill: the database reaches its quota; kill: the leader dies; pause: a follower is stopped;
no-space: a follower's disk is full; alarm: n0 is reported as corrupt; defrag: n0 is defragmented;
logins=N: N logins a second; firewall: no client port can be reached"""
SETTLE_SECONDS = 2


def cause(trouble: str, hosts: Hosts, store: Etcd | Consul) -> None:
    name, _, amount = trouble.partition("=")
    followers = [node for node in NODES if node != store.leader]
    disks = {"disk": followers[:1], "disks": followers, "leader-disk": [store.leader]}
    match name:
        case "disk" | "disks" | "leader-disk":
            for node in disks[name]:
                hosts.limit_disk(node, int(amount))
        case "quota":
            hosts.limit_cpu(store.leader, int(amount))
        case "delay":
            hosts.delay_packets(int(amount))
        case "lists":
            store.read_everything(int(amount))
        case "fill":
            store.fill()
        case "no-space":
            hosts.fill_disk(followers[0])
        case "alarm":
            store.raise_alarm()
        case "defrag":
            store.defragment()
        case "logins":
            store.log_in(int(amount))
        case "firewall":
            store.block_clients()
        case "kill":
            store.processes[store.leader].kill()
        case "pause":
            store.processes[followers[0]].send_signal(signal.SIGSTOP)
        case _:
            raise SystemExit(f"unknown trouble {name}")


def describe_writes(writes: list[tuple[float, float]], start: float, end: float) -> str:
    latencies = [seconds for time, seconds in writes if start < time < end]
    mean = f"{1000 * fmean(latencies):.1f} ms" if latencies else "none succeeded"
    return f"{len(latencies) / (end - start):.0f} writes/s, {mean}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--program", default="etcd", help="etcd or consul, or the path of one")
    parser.add_argument("--flag", action="append", default=[], help="an option for the store")
    parser.add_argument("--apart", action="store_true", help="each member on its host, with TLS")
    parser.add_argument("--no-certificates", action="store_true", help="kvtop does not get them")
    parser.add_argument("--leader", type=int, default=1, help="for etcd; kvtop runs beside 0")
    parser.add_argument("--trouble", action="append", default=[], help=TROUBLES.replace("%", "%%"))
    parser.add_argument("--after", type=float, default=6, help="seconds from kvtop's start")
    parser.add_argument("--run", help="a shell command in place of kvtop")
    options, for_kvtop = parser.parse_known_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    name = Path(options.program).name
    with ExitStack() as cleanup:
        # A recording names these files, and may have only paths of the corpus's workspace.
        hosts_in = tempfile.TemporaryDirectory(prefix="hosts-", dir=Path.cwd())
        directory = Path(cleanup.enter_context(hosts_in))
        hosts = Hosts(directory, options.apart, cleanup)
        kind = Consul if name == "consul" else Etcd
        store = kind(hosts, options.program, options.leader, options.flag)
        time.sleep(SETTLE_SECONDS)
        files = {"CACERT": "ca.crt", "CERT": "client.crt", "KEY": "client.key"}
        variables = {f"ETCDCTL_{key}": str(directory / file) for key, file in files.items()}
        has_certificates = options.apart and not options.no_certificates
        command = [sys.executable, "-m", "kvtop", name, *for_kvtop]
        kvtop = subprocess.Popen(
            [*hosts.enter(0), *(["sh", "-c", options.run] if options.run else command)],
            env=os.environ | (variables if has_certificates else {}),
        )
        cleanup.callback(kvtop.kill)
        time.sleep(options.after)
        began = time.time()
        for trouble in options.trouble:
            cause(trouble, hosts, store)
        exit_code, ended = kvtop.wait(), time.time()
        before = describe_writes(store.writes, began - 4, began)
        at_end = describe_writes(store.writes, ended - 7, ended - 1)
        print(f"n{store.leader} led. Before: {before}. At the end: {at_end}", file=sys.stderr)
    os._exit(exit_code)  # gRPC's threads would keep it alive.


if __name__ == "__main__":
    main()
