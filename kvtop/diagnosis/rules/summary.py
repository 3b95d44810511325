"""The informational findings, which say where the time goes even if the program is healthy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.requests.routes import Traffic
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import (
    MIN_UNNAMED_SHARE_TO_MENTION,
    NOTHING_STANDS_OUT,
    function_location,
)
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

    def message(self) -> Message:
        """Say nothing: the headline comes from the run's outline."""
        return Message()


class ServesRequests(Summary, frozen=True):
    """A server's requests were measured, and are not slow."""

    id = "serving"
    has_own_headline = True

    rate: float
    p50: float
    p99: float
    is_spread_out: bool = False
    """Whether no part of the slowest route has most of its time."""
    only_unanswered: int = 0
    """The number of waiting requests, if none was answered. The percentiles are their ages."""

    def with_traffic(self, traffic: Traffic) -> Self:
        total = traffic.total
        if total.p50 is None or total.p99 is None:
            return self
        return replace(
            self,
            rate=total.rate,
            p50=total.p50,
            p99=total.p99,
            only_unanswered=0 if total.count else total.unanswered,
        )

    def message(self) -> Message:
        if self.only_unanswered:
            return Message(f"No response; {plural(self.only_unanswered, 'request')} unanswered")
        latencies = f"p50 {duration_text(self.p50)}, p99 {duration_text(self.p99)}"
        headline = f"Serving {rounded_number(self.rate)} req/s: {latencies}"
        if self.is_spread_out:
            headline = first_that_fits(f"{headline}. {NOTHING_STANDS_OUT}", headline)
        return Message(headline)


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
        detail = f"The children run {listing([safe_text(command) for command in self.commands])}."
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
    is_mostly_waiting: bool = False
    """Whether most of the busy time is other waits, of which no function is named."""

    def message(self) -> Message:
        headline = f"Busy {percent(self.busy_share)}"
        if self.is_mostly_waiting:
            headline += ", mostly in waits"
        if self.is_mostly_runnable:
            headline += ", mostly waiting for a CPU"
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
