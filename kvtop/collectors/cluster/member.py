"""Watches one member: reads its pages, pings it, and times a test read."""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from http import HTTPStatus

from msgspec import Struct

from kvtop.collectors.cluster.budget import MemberBudget
from kvtop.collectors.cluster.certificates import FLAGS
from kvtop.collectors.cluster.description import Description, Request
from kvtop.collectors.cluster.differences.series import Scrape
from kvtop.collectors.cluster.figures import Figures
from kvtop.collectors.cluster.local_ports import status_ports
from kvtop.collectors.cluster.pages import Address, NoRoleError, PageReader, send
from kvtop.collectors.cluster.prometheus import RecentQuantile, increase, least_maximum
from kvtop.linux.command_lines import read_command_lines
from kvtop.model.events import NodeProbes, NodeState, Role
from kvtop.util.http_client import (
    HttpConnection,
    HttpError,
    NotTlsError,
    TimedOutError,
    TlsError,
    Token,
)

_SECONDS_BETWEEN_PINGS = 0.2
_SECONDS_BETWEEN_TEST_READS = 1.0
_SECONDS_BETWEEN_PORT_SEARCHES = 10.0
"""Seconds to wait before trying a process's ports again, after none has served the status pages.
The wait is needed because the process may log each attempt.
"""
_CPU_SECONDS_OF_LOST_PING = 0.05
"""CPU seconds charged to a member's budget for a lost ping. Each lost ping triggers a poll of all
members, and this charge limits such polls to one a second.
"""


class NoPortError(HttpError):
    """The process listens on none of the loopback ports that the cluster description specifies."""


class Faults(Struct, frozen=True):
    """The faults that kvtop has injected into a node of its own store."""

    partitioned: bool = False
    disk_delay: float = 0.0
    hotspot: bool = False


class Member:
    """What is known about a member. It may have a local process, an address, both or neither."""

    def __init__(self, description: Description, name: str = "") -> None:
        self.name = name
        self.log_name = name
        """The name to insert into the log's path template. It is never taken from a status page,
        because those are untrusted.
        """
        self.budget = MemberBudget()
        self.id = ""
        self.is_learner = False
        self.host = ""
        """The member's host, or "" if it is this machine."""
        self.ip_addresses: set[str] = set()
        self.is_named_by_user = False
        self.faults = Faults()
        self.local_tls: ssl.SSLContext | None = None
        self.local_token: Token | None = None
        """The token to send to the local process's TLS ports."""
        self._description = description
        self._reader: PageReader | None = None
        self.set_process(None, NodeState.UP)

    def set_process(self, pid: int | None, state: NodeState) -> None:
        """Set the member's PID (None if it has no local process), and discard all polled values."""
        self.pid, self.state = pid, state
        self.known_since = time.monotonic()
        self.figures: Figures | None = None
        self.read_at = 0.0
        self.error: HttpError | None = None
        self.answered_at: float | None = None
        """When the member last responded to a poll or a ping."""
        self.sync_p99: float | None = None
        self.slowest_sync: float | None = None
        self.reads: int | None = None
        """The member's count of reads, minus kvtop's test reads."""
        self._sync_quantile = RecentQuantile(0.99)
        self._counted_test_reads = 0
        self._search_ports_at = 0.0
        self._pings: list[float] = []
        self._test_reads: list[float] = []
        self._failed_reads = 0
        if self.address is not None and self.address.holder:
            self.set_address(None)

    @property
    def address(self) -> Address | None:
        """The address of the member's status pages, if known."""
        return None if self._reader is None else self._reader.address

    def set_address(self, address: Address | None) -> None:
        """Change the address from which the member's status pages are read."""
        if address != self.address:
            self.close()
            self._reader = (
                None if address is None else PageReader(self._description, address, self.budget)
            )

    @property
    def denies_pages(self) -> bool:
        """Whether the member has refused a status page for lack of a valid token."""
        return self._reader is not None and bool(self._reader.denied_pages)

    @property
    def missing_pages(self) -> set[str]:
        """The optional status pages that the member does not serve, whatever the token."""
        return set() if self._reader is None else self._reader.missing_pages

    @property
    def leads(self) -> bool:
        """Whether the member led in the latest successful poll."""
        return self.figures is not None and self.figures.role is Role.LEADER

    @property
    def has_failed(self) -> bool:
        """Whether the latest poll failed. Timeouts do not count, since kvtop may have stalled."""
        return self.error is not None and not isinstance(self.error, TimedOutError)

    @property
    def can_be_read(self) -> bool:
        """Whether the member's status pages can be polled now."""
        if self.state in (NodeState.DOWN, NodeState.PAUSED) or not self._description.pages:
            return False
        if self.budget.is_exhausted:
            return False
        if self._reader is not None:
            return True
        return self.pid is not None and time.monotonic() >= self._search_ports_at

    def close(self) -> None:
        """Close the connection to the member's status pages."""
        if self._reader is not None:
            self._reader.close()

    # Pages

    async def read(self) -> None:
        """Poll the member's status pages, and store the result in `figures` or `error`."""
        pid = self.pid
        try:
            read_at, figures = await (self._reader.read() if self._reader else self._find_port())
        except HttpError as error:
            if pid == self.pid:
                self.error = error
            return
        if pid != self.pid:
            return
        is_listed_address = pid is None and not self.is_named_by_user
        if is_listed_address and self.id and figures.id not in ("", self.id):
            self.error = HttpError(f"another member answers at {self.address}")
        else:
            self._accept(read_at, figures)

    def take_scrape(self) -> Scrape | None:
        """Return the member's newest metrics page, if one has arrived since the last call."""
        if self._reader is None or self.has_failed:
            return None
        scrape, self._reader.scrape = self._reader.scrape, None
        return scrape

    def _accept(self, read_at: float, figures: Figures) -> None:
        before, self.figures, self.error = self.figures, figures, None
        self.read_at, self.answered_at = read_at, time.monotonic()
        self.id = figures.id or self.id
        listed = (entry.is_learner for entry in figures.members if entry.id == figures.id)
        self.is_learner = figures.is_learner or any(listed)
        self.sync_p99 = figures.sync_p99
        if figures.sync_histogram:
            self.sync_p99 = self._sync_quantile.update(read_at, figures.sync_histogram)
        self.slowest_sync = _slowest_sync(before, figures)
        if figures.reads is not None:
            # The member has restarted.
            if before is not None and figures.reads < (before.reads or 0):
                self.reads, self._counted_test_reads = None, 0
            # kvtop may count a test read before the member does, and a counter must not fall.
            self.reads = max(self.reads or 0, figures.reads - self._counted_test_reads)

    async def _find_port(self) -> tuple[float, Figures]:
        pid, errors = self.pid, list[HttpError]()
        found: tuple[PageReader, tuple[float, Figures]] | None = None
        for address in await asyncio.to_thread(self.budget.call, list, self._candidates(errors)):
            with closing(PageReader(self._description, address, self.budget)) as reader:
                try:
                    reading = await reader.read()
                except HttpError as error:
                    errors.append(error)
                    continue
            if found is None or reader.has_all_pages:
                found = reader, reading
            if reader.has_all_pages:
                break
        if refused := [error for error in errors if isinstance(error, TlsError)]:
            raise self._give_up(refused[0])  # A wrong certificate must not go unnoticed.
        if found is None:
            if not errors:
                raise NoPortError(f"PID {pid} listens on none of the described loopback ports")
            telling = (error for error in errors if not isinstance(error, NotTlsError))
            raise self._give_up(next(telling, errors[0]))
        if pid == self.pid:
            self._reader = found[0]
        return found[1]

    def _give_up(self, error: HttpError) -> HttpError:
        if self.state is not NodeState.STARTING:
            self._search_ports_at = time.monotonic() + _SECONDS_BETWEEN_PORT_SEARCHES
        return error

    def _candidates(self, errors: list[HttpError]) -> Iterator[Address]:
        if (pid := self.pid) is None:
            return
        command = read_command_lines([pid]).get(pid, [])
        for host, port, scheme in status_ports(pid, command, self._description.settings):
            if scheme != "http" and self.local_tls is not None:
                yield Address(host, port, self.local_tls, pid, self.local_token)
            if scheme != "https":
                yield Address(host, port, None, pid)
            elif self.local_tls is None:
                errors.append(HttpError(f"port {port} needs TLS: give {FLAGS}"))

    @property
    def is_no_member(self) -> bool:
        """Whether polling has shown that the process is not a member (a client, for example)."""
        return self.figures is None and isinstance(self.error, NoPortError | NoRoleError)

    # Probes

    def take_probes(self) -> NodeProbes | None:
        """Return the results of the pings and test reads since the last call, or None."""
        pings, self._pings = tuple(self._pings), []
        test_reads, self._test_reads = tuple(self._test_reads), []
        failed_reads, self._failed_reads = self._failed_reads, 0
        if not (pings or test_reads or failed_reads):
            return None
        return NodeProbes(time.monotonic(), self.name, pings, test_reads, failed_reads)

    async def probe(self, on_failure: Callable[[], None]) -> None:
        """Send pings and test reads until cancelled. Call ``on_failure`` when a ping is lost."""
        while True:
            await self._pause(_SECONDS_BETWEEN_PINGS)
            if (address := self.address) is not None and self._is_probed_at(address):
                await asyncio.gather(self._ping(address, on_failure), self._test_read(address))

    def _is_probed_at(self, address: Address) -> bool:
        is_running = self.state not in (NodeState.DOWN, NodeState.PAUSED)
        is_readable = self.figures is not None and not self.has_failed
        return is_running and is_readable and address is self.address

    async def _ping(self, address: Address, on_failure: Callable[[], None]) -> None:
        """Ping the member repeatedly, and record the response times.

        Any HTTP status counts, because even a 404 shows how soon the process gets a CPU.
        """
        if (ping := self._description.ping) is None:
            return
        with closing(address.connection(self._description, self.budget)) as connection:
            while self._is_probed_at(address):
                try:
                    response = await send(connection, ping, self.budget)
                except HttpError:
                    self.budget.charge(_CPU_SECONDS_OF_LOST_PING)
                    on_failure()
                else:
                    self._pings.append(response.seconds)
                    self.answered_at = time.monotonic()
                await self._pause(_SECONDS_BETWEEN_PINGS)

    async def _test_read(self, address: Address) -> None:
        """Time test reads repeatedly, using the first configured request that is not refused.

        Learners are skipped. They need not serve clients, and their refusal can look like a
        failure: etcd returns 503.
        """
        with closing(address.connection(self._description, self.budget)) as connection:
            requests = list(self._description.test_reads)
            while self._is_probed_at(address):
                is_due = bool(requests) and not self.is_learner
                if is_due and not await self._time_read(connection, requests[0]):
                    del requests[0]
                    continue
                await self._pause(_SECONDS_BETWEEN_TEST_READS)

    async def _time_read(self, connection: HttpConnection, request: Request) -> bool:
        """Send and time a test read. Return False if the member refuses this kind of request."""
        try:
            response = await send(connection, request, self.budget)
        except HttpError:
            self._failed_reads += 1
            return True
        is_overloaded = response.status == HTTPStatus.TOO_MANY_REQUESTS
        if is_overloaded or response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            self._failed_reads += 1
            return True
        if response.status != HTTPStatus.OK:
            return False
        self._test_reads.append(response.seconds)
        self._counted_test_reads += request.is_counted
        return True

    async def _pause(self, mean_seconds: float) -> None:
        while True:
            # Add jitter, or probes could fall into step with the periods of a CPU quota.
            await asyncio.sleep(mean_seconds * random.uniform(0.5, 1.5))
            if self.budget.allows_probes:
                return


def _slowest_sync(before: Figures | None, after: Figures) -> float | None:
    """Return a lower bound on the seconds that the slowest disk sync took between two polls."""
    if before is None or not before.sync_histogram or not after.sync_histogram:
        return None
    seconds = (after.sync_seconds or 0.0) - (before.sync_seconds or 0.0)
    return least_maximum(increase(before.sync_histogram, after.sync_histogram), seconds)
