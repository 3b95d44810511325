"""Findings that belong to no function: what the machine lacks, limits, and what only grows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from kvtop.analysis.findings.finding import Finding, percent
from kvtop.analysis.findings.reasons import NAGLE, NO_DELAY, Processes
from kvtop.analysis.wall_time.process_totals import Activity, commonest
from kvtop.analysis.wall_time.wait_state import MIN_BUSY
from kvtop.events import MachineActivity
from kvtop.events.trace import Tool

MORE_CPUS = "end or move what else computes here, or give the machine more CPUs"


def machine_lacks(machine: Sequence[MachineActivity], of: Processes) -> Iterable[Finding]:
    """Only what the program needs: CPUs if it computes, the network if it uses sockets."""

    def mean(value: Callable[[MachineActivity], float]) -> float:
        return sum(map(value, machine)) / len(machine)

    busy_cpus, stolen_cpus = mean(lambda one: one.busy), mean(lambda one: one.stolen)
    # A program's threads and processes wait for each other as well, also for short-lived ones.
    own = max(of.ran, *(one.ran + one.rate(lambda told: told.children_cpu) for one in of.each))
    if busy_cpus >= 0.95 * (cpus := machine[-1].cpus) and busy_cpus - own >= cpus / 2:
        yield from _cpu_wait(machine, of.each)
    share = stolen_cpus / busy_cpus if busy_cpus else 0.0
    if share >= 0.1 and stolen_cpus >= 0.1 and of.ran >= MIN_BUSY:
        text = f"this virtual machine gets no CPU {percent(share)} of the time that it asks for one"
        remedy = "see whether its CPU credits are used up (steal), or choose a larger one"
        yield Finding("steal", text, 1.2 * share, Tool.RUN_QUEUE, remedy)
    pages = mean(lambda one: one.swapped)
    if pages >= 100:
        text = f"the memory is full: {pages:,.0f} pages a second are read back from swap"
        remedy = "end what is not needed, or give the machine more memory"
        yield Finding("swap", text, 1.0, Tool.MEMORY, remedy)
    lost = mean(lambda one: one.resent)
    share = lost / max(1.0, mean(lambda one: one.packets))
    if lost >= 3 and share >= 0.02 and of.total(lambda one: one.requests + one.questions):
        text = f"the network loses data: {lost:,.0f} packets a second are sent again"
        remedy = "see the errors of its interfaces (ip -s link), and whether a link is full"
        yield Finding("packets", text, min(0.9, 10 * share), "off_cpu", remedy)


def _cpu_wait(machine: Sequence[MachineActivity], each: Sequence[Activity]) -> Iterable[Finding]:
    # What a limit of its own keeps it from, others do not take.
    shares = (
        process.part(thread, thread.queued) - process.rate(lambda interval: interval.limited)
        for process in each
        for thread in process.threads.values()
    )
    if (share := max(shares, default=0.0)) >= 0.3:
        other = commonest(one.other for one in machine)
        used = sum(one.other_busy / one.cpus for one in machine if one.other == other)
        part = used / max(1, sum(bool(one.other) for one in machine))  # At first none is told.
        by = f", {percent(part)} by {other}" if part > 0.2 else ""
        whose = "your processes wait" if len(each) > 1 else "your program waits"
        text = f"the machine is full{by}: {whose} {percent(share)} of the time for a CPU"
        # From 83 % on it comes before a function that has all of the CPU time.
        yield Finding("cpu-wait", text, 1.2 * share, Tool.RUN_QUEUE, MORE_CPUS)


def limits(activity: Activity, name: str) -> Iterable[Finding]:
    share, last = activity.rate(lambda one: one.limited), activity.intervals[-1]
    if share >= 0.1:
        limit = f"its CPU limit of {last.cpu_limit:.2g} CPUs is used up"
        text = f"{name} is throttled {percent(share)} of the time: {limit}"
        remedy = "raise the limit of its container or service (cgroup), or let it compute less"
        # From a third of the time on it comes before one function that computes.
        yield Finding("cpu-limit", text, 3 * share, Tool.RUN_QUEUE, remedy)
    if activity.serves and activity.is_held_back:
        # Whatever takes its clients longer than these 40ms comes before it.
        yield Finding("pieces", f"{name} {NAGLE}", 0.3, "off_cpu", NO_DELAY)
    if (dropped := activity.rate(lambda one: one.dropped)) >= 1:
        text = f"{name} drops {dropped:.0f} new connections a second: its listen backlog is full"
        remedy = "raise the backlog of listen(), or accept sooner: clients try again after 1 s"
        yield Finding("backlog", text, 0.3, "time_map", remedy)
    pages = activity.rate(lambda one: one.disk_faults if one.full_memory else 0)
    if pages >= 200:
        most = max(one.full_memory for one in activity.intervals)
        text = f"{name} may use {most >> 20:,} MiB of memory, and that is full"
        text += f": it reads {pages:,.0f} pages a second from the disk"
        remedy = "raise the limit of its container or service (cgroup), or let it need less memory"
        yield Finding("memory-limit", text, 1.0, Tool.MEMORY, remedy)
    if last.most_files and (last.files or 0) >= 0.99 * last.most_files > 0:
        limit = f"its limit of {last.most_files:,} open files"
        text = f"{name} has reached {limit} and can open no more"
        remedy = "close them, or raise the limit (ulimit -n, LimitNOFILE=)"
        yield Finding("files", text, 1.4, "time_map", remedy)


def growth(activity: Activity, is_java: bool) -> Iterable[Finding]:
    last = activity.intervals[-1]
    # Programs that warm up need more, too, and garbage waits until it is collected.
    is_warm = activity.seconds > 15
    urgency = 0.2 if activity.clients_wait >= 0.2 else 0.7  # What clients wait for comes first.
    threads = activity.growth(lambda one: one.thread_count)
    if threads >= 2:
        text = f"threads are never ended: {last.thread_count:,} now, {threads:.0f} more a second"
        yield Finding("threads", text, urgency, "time_map", "end them, or use a pool of threads")
    files = activity.growth(lambda one: one.files)
    if files >= 2 and is_warm:
        text = f"files are never closed: {last.files:,} open now, {files:.0f} more a second"
        yield Finding("files", text, urgency, "time_map", "close them: with open(...) as file")
    # The JVM takes what it may have before it collects any garbage.
    memory = 0.0 if is_java else activity.growth(lambda one: one.rss)
    if memory >= 1e6 and memory * activity.seconds >= 0.3 * last.rss and is_warm:
        text = f"memory grows by {memory / 1e6:.0f} MB a second: {last.rss / 1e6:,.0f} MB now"
        # Results grow as well: it comes first where it takes about a gigabyte a minute.
        share = min(1.3 * urgency, memory / 2e7)
        yield Finding("memory", text, share, Tool.MEMORY, "let go of what is no longer needed")
