"""The informational findings, which say where the time goes even if the program is healthy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.command.parts import RunAccount
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.diagnosis.messages import endpoints
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.messages.command import run_headline
from kvtop.diagnosis.messages.phrases import MIN_UNNAMED_SHARE_TO_MENTION, function_location
from kvtop.diagnosis.model import Kind, Severity
from kvtop.diagnosis.rules.base import Rule
from kvtop.diagnosis.units import percent
from kvtop.util.formatting import duration_text, listing, plural, rounded_number
from kvtop.util.sanitize import safe_text


class Summary(Rule, frozen=True):
    """Base class. `kvtop.diagnosis.summary` chooses one of these."""

    kind = Kind.SUMMARY
    has_own_headline = False

    @property
    def severity(self) -> Severity:
        """A summary is never a problem."""
        return Severity.INFO

    @property
    def blames_hottest_function(self) -> bool:
        """The hottest function need not be the cause of anything."""
        return False


class CommandTime(Summary, frozen=True):
    """A command ran to its end, and this is the main part of its run time."""

    id = "command-time"
    has_own_headline = True

    account: RunAccount

    def message(self) -> Message:
        return Message(run_headline(self.account), _cores_sentence(self.account))


class ServesRequests(Summary, frozen=True):
    """A server's requests were measured, and are not slow."""

    id = "serving"
    has_own_headline = True

    rate: float
    p50: float
    p99: float
    busy_share: float
    main_route: SlowRoute | None = None
    """The route that takes the most time in total, if one row has most of that."""
    only_unanswered: int = 0
    """The number of waiting requests, if none was answered. The percentiles are their ages."""

    def with_traffic(self, traffic: Traffic) -> Self:
        total = traffic.total
        if total.p50 is None or total.p99 is None:
            return self
        main_route = self.main_route and self.main_route.with_latency_in(traffic)
        return replace(
            self,
            rate=total.rate,
            p50=total.p50,
            p99=total.p99,
            main_route=main_route,
            only_unanswered=0 if total.count else total.unanswered,
        )

    def message(self) -> Message:
        if self.only_unanswered:
            return Message(f"No response; {plural(self.only_unanswered, 'request')} unanswered")
        latencies = f"p50 {duration_text(self.p50)}, p99 {duration_text(self.p99)}"
        headline = f"Serving {rounded_number(self.rate)} req/s: {latencies}"
        busiest = f"The busiest thread is busy {percent(self.busy_share)}."
        if self.main_route is None:
            return Message(headline, busiest)
        return Message(headline, f"{endpoints.largest_row_sentence(self.main_route)} {busiest}")


class RequestsUnknown(Summary, frozen=True):
    """A server uses little time, but its requests cannot be seen, so they may still be slow."""

    id = "requests-unknown"
    says_why_untraced = True
    has_own_headline = True

    busy_share: float
    reason: str = ""
    """The request tracer's status message, if it cannot run."""
    fix: str = ""
    multiplexed: tuple[str, ...] = ()

    def message(self) -> Message:
        if self.multiplexed:
            return Message(
                f"Busy {percent(self.busy_share)}; request latency is not measurable",
                f"Requests on {listing(self.multiplexed)} are multiplexed.",
                "look up their latency in the server's access log or traces",
            )
        headline = f"Busy {percent(self.busy_share)}; request latency is unknown"
        return Message(headline, self.reason, self.fix)


class Sleeping(Summary, frozen=True):
    """The program sleeps between rounds of work for longer than it works."""

    id = "sleeping"
    has_own_headline = True

    sleep_share: float
    function: AppFunction

    def message(self) -> Message:
        location = function_location(self.function)
        return Message(f"Idle {percent(self.sleep_share)}: {location} sleeps")


class BriefChildren(Summary, frozen=True):
    """Child processes use most of the CPU time, and exit before their threads can be measured."""

    id = "brief-children"
    has_own_headline = True

    commands: tuple[str, ...]
    cpu_share: float
    """Their share of the program's CPU samples."""
    function: AppFunction | None

    def message(self) -> Message:
        headline = f"Short-lived child processes use {percent(self.cpu_share)} of CPU time"
        detail = f"They run {listing([safe_text(command) for command in self.commands])}."
        if self.function is not None:
            detail += f" The hottest function is {function_location(self.function)}."
        return Message(headline, detail)


class Idle(Summary, frozen=True):
    """No thread does a measurable amount of work."""

    id = "idle"

    has_left_out_processes: bool = False
    """Whether there are processes that kvtop does not watch, and that may do the work."""

    def message(self) -> Message:
        if self.has_left_out_processes:
            return Message("Unknown: the watched processes are idle, but others are left out")
        return Message("Idle: all threads are waiting for work")


class Unobserved(Summary, frozen=True):
    """The program does little work, and it is unknown what a thread waits for."""

    id = "unobserved"

    share: float

    def message(self) -> Message:
        return Message(f"Unknown: {percent(self.share)} of a thread's time was not observed")


class Busy(Summary, frozen=True):
    """The share of time in which the busiest thread runs, is runnable or is blocked."""

    id = "busy"

    busy_share: float
    is_mostly_runnable: bool = False
    is_spread_out: bool = False
    """Whether there are enough samples to say that no function stands out."""
    is_mostly_waiting: bool = False
    """Whether most of the busy time is other waits, of which no function is named."""

    def message(self) -> Message:
        headline = f"Busy {percent(self.busy_share)}"
        if self.is_mostly_waiting:
            headline += ", mostly in waits"
        if self.is_mostly_runnable:
            headline += ", mostly waiting for a CPU"
        if self.is_spread_out:
            headline += ". No single function stands out"
        return Message(headline)


class EventHotspot(Summary, frozen=True):
    """The sampled event is not time, as with ``-e page-faults``, and this function causes most."""

    id = "event-hotspot"

    event: str
    function: AppFunction
    share: float
    unnamed_share: float = 0.0
    """The share of the samples that no function of the application is known for."""

    @classmethod
    def among(cls, event: str, functions: Sequence[AppFunction]) -> Self:
        """Pick the first of some functions, highest self share first, that has a useful name."""
        named = with_application_names(functions)
        if not named:
            return cls(event, functions[0], functions[0].self_share, unnamed_share=1.0)
        unnamed_share = 1 - sum(function.self_share for function in named)
        return cls(event, named[0], named[0].self_share, unnamed_share)

    def message(self) -> Message:
        location = function_location(self.function)
        share = f"{percent(self.share)} of {self.event}"
        if self.unnamed_share < MIN_UNNAMED_SHARE_TO_MENTION:
            return Message(f"{location} causes {share}")
        if self.unnamed_share == 1:
            return Message(
                f"Which function of the program causes {self.event} is unknown",
                f"{location} has {percent(self.share)} of the samples.",
            )
        return Message(
            f"{location} causes at least {share}",
            f"No function of the program is known for {percent(self.unnamed_share)} of them.",
        )


def _cores_sentence(account: RunAccount) -> str:
    """Return ``It used 1.1 of 2 cores.``, or "" for a single thread, whose parts show that."""
    if not account.has_several_threads:
        return ""
    available = f" of {account.cores}" if account.cores > 1 else ""
    return f"It used {account.cores_used:.1f}{available} cores."
