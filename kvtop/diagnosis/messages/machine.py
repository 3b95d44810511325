"""The wording of the findings about a whole machine."""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.diagnosis.machine_snapshot import ServiceName
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location, function_name, rough_span
from kvtop.diagnosis.rules import machine
from kvtop.diagnosis.units import percent
from kvtop.events import pid_on_host
from kvtop.profile.frames import FrameKind
from kvtop.util.formatting import listing, plural, rounded_number, significant, size_text


def _named(service: ServiceName, name: str = "") -> str:
    return f"{name or service.name} (PID {pid_on_host(service.pid)})"


def _headline(service: ServiceName, predicate: str, function: AppFunction | None = None) -> str:
    """Name the service and the function as fully as there is room for."""
    # "python3 export.py" is still recognizable as "export.py", but "python3 -c" not as "-c".
    last_word = service.name.rpartition(" ")[2]
    subjects = _named(service), _named(service, "" if last_word.startswith("-") else last_word)
    places = [""]
    if function is not None:
        name = function_name(function)
        shortest = name if " " in name else name.rpartition(".")[2]
        forms = function_location(function), function_location(function, shortest), name, shortest
        places[:0] = [f", in {form}" for form in forms]
    return first_that_fits(
        *(f"{subject} {predicate}{place}" for place in places for subject in subjects)
    )


def _cores(cores: float, cpus: int) -> str:
    return f"{cores:.1f} of {plural(cpus, 'core')}"


def _rate(bytes_per_second: float) -> str:
    return f"{size_text(significant(bytes_per_second, 2))}/s"


def _sentences(*sentences: str) -> str:
    return " ".join(filter(None, sentences))


def _share_of(function: AppFunction | None, whole: str) -> str:
    if function is None:
        return ""
    # A runtime's functions are read only once its process is among the busiest.
    has = "has at least" if function.frame.kind is FrameKind.MANAGED else "has"
    return f"{function_location(function)} {has} {percent(function.total_share)} of {whole}."


def _attach_to(service: ServiceName) -> str:
    return f"kvtop {pid_on_host(service.pid)} shows"


def cpu_bound(evidence: machine.ServiceCpuBound) -> Message:
    """Describe a service that is limited by CPU time."""
    service, function = evidence.service, evidence.function
    limit = "The CPUs are saturated." if evidence.is_saturated else "One thread hardly ever rests."
    advice = f"find out what it computes ({_attach_to(service)} that)"
    if function is not None:
        advice = "make that function cheaper"
    if evidence.is_saturated:
        advice += ", or lower the service's priority with renice"
    return Message(
        _headline(service, f"uses {_cores(evidence.cores, evidence.cpus)}", function),
        _sentences(limit, _share_of(function, "its CPU time")),
        advice,
    )


def throttled(evidence: machine.ServiceThrottled) -> Message:
    """Describe a service that is limited by its CPU quota."""
    service = evidence.service
    owner = f"Its container {service.container}" if service.container else "Its cgroup"
    cores = f"{rounded_number(evidence.quota_cores)} core{'' if evidence.quota_cores == 1 else 's'}"
    return Message(
        _headline(service, f"is throttled {percent(evidence.throttled_share)} of the time"),
        _sentences(
            f"{owner} has used up its CPU limit of {cores}.",
            _share_of(evidence.function, "its CPU time"),
        ),
        "raise the limit of its container or service (cgroup), or use less CPU",
    )


def process_storm(evidence: machine.ProcessStorm) -> Message:
    """Describe a service that starts many short-lived processes."""
    rate = rounded_number(significant(evidence.starts_per_second, 2))
    cores = _cores(evidence.cores, evidence.cpus)
    if evidence.is_own_rate:
        predicate, detail = f"starts {rate} processes per second", f"With them it uses {cores}."
    else:
        predicate = f"uses {cores} on short-lived processes"
        detail = f"The machine starts {rate} processes and threads per second."
    programs = f"They run {listing(evidence.programs)}." if evidence.programs else ""
    return Message(
        _headline(evidence.service, predicate),
        _sentences(detail, programs, _share_of(evidence.function, "its own CPU time")),
        "handle many items in one process, instead of starting one for each",
    )


def memory_growth(evidence: machine.ServiceMemoryGrowth) -> Message:
    """Describe a service that may leak memory."""
    growth = f"grows by {_rate(evidence.growth_per_second)}"
    origin = _share_of(evidence.function, "its sampled page faults")
    if evidence.fault_share:
        whole = f"its CPU time, and page faults take {percent(evidence.fault_share)}"
        origin = _share_of(evidence.function, whole)
    advice = "release what is no longer needed, and bound caches and queues"
    if evidence.function is None:
        pid = pid_on_host(evidence.service.pid)
        advice = f"attach to it (enter, or kvtop {pid}) to look for the function that allocates"
    return Message(
        _headline(evidence.service, growth, evidence.function),
        _sentences(
            f"Its memory has reached {size_text(evidence.memory)}, which may be a leak.",
            f"The machine's free memory lasts about {rough_span(evidence.seconds_left)}.",
            origin,
        ),
        advice,
    )


def disk_busy(evidence: machine.DiskBusy) -> Message:
    """Describe a busy disk."""
    writes = evidence.write_rate >= evidence.read_rate
    traffic = (
        f"writes {_rate(evidence.write_rate)}" if writes else f"reads {_rate(evidence.read_rate)}"
    )
    busy = f"The disk {evidence.disk} is busy {percent(evidence.busy_share)} of the time"
    if evidence.service is None:
        return Message(
            first_that_fits(busy),
            f"The machine {traffic}. No service that kvtop can see moves most of that.",
            "compare the services' disk column, or move some of them to another disk",
        )
    return Message(
        _headline(evidence.service, traffic, evidence.function),
        _sentences(f"{busy}.", _share_of(evidence.function, "its disk waits")),
        f"{'write or sync' if writes else 'read'} less, or limit its I/O (ionice, io.max)",
    )


def memory_full(evidence: machine.MemoryFull) -> Message:
    """Describe a machine that is out of memory, or that reads back what it has swapped out."""
    # Pages also come back from swap long after a shortage, or because of one cgroup's limit.
    is_full = evidence.used >= evidence.MIN_USED_SHARE.limit * evidence.total
    headline = "The machine is out of memory" if is_full else "The machine reads from swap"
    used = f"{size_text(evidence.used)} of {size_text(evidence.total)} are in use."
    if is_full and evidence.service is not None:
        size = size_text(evidence.service_memory)
        headline = _headline(evidence.service, f"has {size}, and memory is full")
        used += " No service has more."
    pages = rounded_number(evidence.swap_ins_per_second)
    swapping = f"{pages} pages per second are read back from swap."
    return Message(
        headline,
        _sentences(used, swapping if evidence.swap_ins_per_second else ""),
        "stop what is not needed, or give the machine more memory"
        if is_full
        else "if that goes on, look for a container or service at its memory limit",
    )


def link_saturated(evidence: machine.LinkSaturated) -> Message:
    """Describe a saturated network."""
    load = f"The network is at {percent(evidence.link_share)} of {size_text(evidence.link_rate)}/s"
    advice = "compress or limit the traffic, or use a faster link"
    if evidence.service is None:
        return Message(load, "No service that kvtop can see moves most of that.", advice)
    predicate = f"moves {_rate(evidence.service_rate)} over the network"
    return Message(_headline(evidence.service, predicate), f"{load}.", advice)


def cpus_saturated(evidence: machine.CpusSaturated) -> Message:
    """Describe saturated CPUs that no single service is to blame for."""
    name = "" if evidence.busiest is None else f", {_named(evidence.busiest)},"
    detail = f"The busiest{name or ' service'} uses {evidence.service_cores:.1f} cores."
    if evidence.unlisted_cores > evidence.service_cores:
        detail += (
            f" {evidence.unlisted_cores:.1f} cores go to interrupts, steal time, "
            "or processes that are hidden or have exited."
        )
    if round(evidence.own_cores, 1):
        detail += f" kvtop itself uses another {evidence.own_cores:.1f} cores."
    return Message(
        f"The CPUs are {percent(evidence.utilization)} busy, and no one service uses most of that",
        detail,
        "stop or move some of the work, or give the machine more CPUs",
    )


def load(evidence: machine.MachineLoad) -> Message:
    """Say how much of the machine is in use."""
    parts = [f"CPU {percent(evidence.cpu_share)}", f"memory {percent(evidence.memory_share)}"]
    if evidence.disk_share is not None:
        parts.append(f"disk {percent(evidence.disk_share)}")
    lead = "Nothing is scarce" if evidence.is_within_limits else "In use"
    detail = ""
    if evidence.busiest is not None:
        share = f"{evidence.busiest_cores:.0%} of a core"
        detail = f"The busiest service is {_named(evidence.busiest)}, with {share}."
    return Message(f"{lead}: {', '.join(parts)}", detail)
