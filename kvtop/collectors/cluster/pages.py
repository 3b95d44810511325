"""Fetches a member's status pages, and selects the figures from them. The pages are untrusted."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any

from jmespath import Options, functions
from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.cluster import prometheus
from kvtop.collectors.cluster.budget import MemberBudget
from kvtop.collectors.cluster.description import Description, Request, Source
from kvtop.collectors.cluster.differences.series import Scrape
from kvtop.collectors.cluster.figures import BAD_VALUE, CONVERTERS, Figures
from kvtop.collectors.cluster.local_ports import open_socket_to
from kvtop.model.events import Role
from kvtop.util.formatting import address_text
from kvtop.util.http_client import HttpConnection, HttpError, Response, TimedOutError, Token
from kvtop.util.loopback import is_loopback_host

TIMEOUT_SECONDS = 5.0
"""Timeout for a request to a member. A CPU-starved etcd needs seconds for its metrics."""
_MIN_SECONDS_FOR_OPTIONAL_PAGE, _PATIENCE_FOR_OPTIONAL_PAGE = 1.0, 10
"""The minimum timeout in seconds for an optional status page, and its timeout as a multiple of the
slowest earlier page's response time. They apply once the role and the metrics have arrived, so that
a blocked page cannot delay the metrics. For example, etcd's status page blocks during
defragmentation.
"""
_SECONDS_UNTIL_RETRY = 60.0
"""Seconds before retrying an optional page that a member lacks or refuses. The member may log each
attempt.
"""
_MAX_BYTES_OF_SCRAPE = 1 << 20
"""Size limit for a kept metrics page. Up to twenty are kept per member, and etcd's have 160 kB."""


class Address(Struct, frozen=True):
    """The host, port and credentials with which a member's status pages are read."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None
    holder: int = 0
    """The PID that must own this loopback port, or 0 if any process may."""
    token: Token | None = None
    """The access token to send. It is set only if the user gave the address, or if the server must
    present a certificate from the user's CA. Without TLS, the address must be on loopback.
    """

    def __str__(self) -> str:
        return address_text(self.host, self.port)

    def connection(self, description: Description, budget: MemberBudget) -> HttpConnection:
        """Return an HTTP connection to this address. It connects on its first request."""
        check = None
        if self.holder:
            check = partial(budget.call, open_socket_to, self.holder, self.host, self.port)
        host_header = description.settings.host_header
        return HttpConnection(
            self.host, self.port, host_header, self.tls, check, budget.call, self.token
        )


class NoRoleError(HttpError):
    """The server responds, but reports no Raft role where the cluster description expects one."""


class DeniedError(HttpError):
    """The server refuses to report its Raft role without a valid token."""


def token_advice(description: Description, address: Address) -> str:
    """Return advice on getting access to a store that requires a token."""
    assert description.settings.token is not None
    variable = description.settings.token.variable
    if address.token is not None:
        return f"check the rights of {variable}"
    if address.tls is None and not is_loopback_host(address.host):
        return f"give an https:// address, because {variable} is sent to other hosts only with TLS"
    store = description.path.stem if description.is_shipped else description.path.name
    return f"set {variable}, and give --cluster {store} with --endpoints or --cacert"


async def send(
    connection: HttpConnection,
    request: Request,
    budget: MemberBudget,
    seconds: float = TIMEOUT_SECONDS,
) -> Response:
    """Send a request and charge its CPU time. Redirects are not followed. Raises HttpError."""
    exchange = connection.request(request.method, request.path, request.body, seconds)
    return await budget.run(exchange)


class PageReader:
    """Reads a member's status pages over one connection.

    All pages are optional, except for the page that reports the Raft role.
    """

    def __init__(self, description: Description, address: Address, budget: MemberBudget) -> None:
        self.address = address
        self.scrape: Scrape | None = None
        """The newest metrics page. It is set on arrival, without waiting for the other pages."""
        self._description = description
        self._connection = address.connection(description, budget)
        self.denied_pages: set[str] = set()
        self._retry_at: dict[str, float] = {}
        self._budget = budget
        self._role_pages = {source.page for source in description.figures.get("role", ())}

    @property
    def missing_pages(self) -> set[str]:
        """The optional pages that the server does not serve, whatever the token."""
        return self._retry_at.keys() - self.denied_pages

    @property
    def has_all_pages(self) -> bool:
        """Whether the server has every status page, including any that require a token."""
        return not self.missing_pages

    async def read(self) -> tuple[float, Figures]:
        """Fetch the status pages, and return (arrival time of the first page, extracted values).

        Raises HttpError.
        """
        bodies: dict[str, Response] = {}
        problem, arrived_at = "", 0.0
        scrape = None
        for name, request in self._description.pages.items():
            if time.monotonic() < self._retry_at.get(name, 0.0):
                continue
            if self._budget.is_exhausted and not self._role_pages.isdisjoint(bodies):
                break
            try:
                response = await send(
                    self._connection, request, self._budget, self._timeout(bodies)
                )
            except HttpError as error:
                if self._role_pages.isdisjoint(bodies):
                    raise
                if isinstance(error, TimedOutError):
                    continue
                break
            self._note_denial(name, response)
            arrived_at = arrived_at or time.monotonic()
            if response.status == HTTPStatus.OK:
                bodies[name] = response
                self._retry_at.pop(name, None)
                scrape = scrape or self._keep_if_metrics(response.body)
            elif name in self._role_pages:
                problem = f"{request.path} returns HTTP status {response.status}"
            elif response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                self._retry_at[name] = time.monotonic() + _SECONDS_UNTIL_RETRY
        figures = await asyncio.to_thread(self._select, bodies)
        # A user's selector may miss one of the roles. A server with a term or a commit index is
        # still a member, since a client or a proxy has neither.
        has_log = bool(figures.term or figures.commit)
        is_member_anyway = has_log and not problem and not self._description.is_shipped
        if self._role_pages and figures.role is None and not is_member_anyway:
            raise NoRoleError(f"{self.address}: {problem or self._missing_role()}")
        if scrape is not None:
            scrape.calls = figures.calls
        return arrived_at, figures

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def _note_denial(self, page: str, response: Response) -> None:
        """Record whether access to ``page`` was denied.

        Raise DeniedError if it was, and ``page`` is the only page that reports the Raft role.
        """
        is_denied = response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
        if not is_denied or self._description.settings.token is None:
            self.denied_pages.discard(page)
            return
        self.denied_pages.add(page)
        if self._role_pages == {page}:
            advice = token_advice(self._description, self.address)
            raise DeniedError(f"{self.address} denies access: {advice}")

    def _keep_if_metrics(self, body: bytes) -> Scrape | None:
        if not _can_be_compared(body):
            return None
        self.scrape = Scrape(time.monotonic(), time.time(), body)
        return self.scrape

    def _timeout(self, arrived: Mapping[str, Response]) -> float:
        has_metrics = any(_can_be_compared(page.body) for page in arrived.values())
        if not has_metrics or self._role_pages.isdisjoint(arrived):
            return TIMEOUT_SECONDS
        seconds = _PATIENCE_FOR_OPTIONAL_PAGE * max(page.seconds for page in arrived.values())
        return min(TIMEOUT_SECONDS, max(_MIN_SECONDS_FOR_OPTIONAL_PAGE, seconds))

    def _missing_role(self) -> str:
        page = self._description.pages[self._description.figures["role"][0].page]
        return f"{page.path} has no role where {self._description.path.name} expects it"

    def _select(self, responses: Mapping[str, Response]) -> Figures:
        with self._budget.charging():
            return select_figures(self._description, responses)


def _is_json(body: bytes) -> bool:
    return body.lstrip().startswith((b"{", b"[", b'"'))


def _can_be_compared(body: bytes) -> bool:
    return len(body) <= _MAX_BYTES_OF_SCRAPE and not _is_json(body) and b" " in body


class _Functions(functions.Functions):
    @functions.signature({"types": []})
    def _func_hex(self, number: Any) -> str | None:
        """Format a number as hexadecimal, as etcd shows its IDs everywhere except in JSON."""
        return None if number is None else f"{int(number):x}"


_OPTIONS = Options(custom_functions=_Functions())


def select_figures(description: Description, responses: Mapping[str, Response]) -> Figures:
    """Extract a member's values from its status pages, leaving out implausible ones."""
    pages = {name: _Page(description, name, response) for name, response in responses.items()}
    values: dict[str, Any] = {}
    for figure, sources in description.figures.items():
        for source in sources:
            with suppress(*BAD_VALUE, RecursionError):
                if (
                    source.page in pages
                    and (value := pages[source.page].select(source)) is not None
                ):
                    values[figure] = CONVERTERS[figure](_in_base_unit(value, source.unit))
                    break
    figures = Figures(**values)
    return replace(figures, role=Role.FOLLOWER) if _has_just_stepped_down(figures) else figures


def _in_base_unit(value: Any, unit: float) -> Any:
    if unit == 1:
        return value
    if isinstance(value, list | tuple):
        return [(float(bound) * unit, count) for bound, count in value]
    return float(value) * unit


def _has_just_stepped_down(figures: Figures) -> bool:
    """Return whether a member reports the role of leader, but names another member as its leader.

    This happens if the member steps down between the requests for two of its status pages.
    """
    if figures.role is not Role.LEADER or not figures.id:
        return False
    return figures.leader in figures.known_ids - {figures.id}


class _Page:
    def __init__(self, description: Description, name: str, response: Response) -> None:
        self._document: Any = None
        self._metrics: dict[str, list[prometheus.Sample]] = {}
        if _is_json(response.body):
            with suppress(ValueError):
                self._document = response.json()
            return
        sources = (source for sources in description.figures.values() for source in sources)
        names = {source.metric.name for source in sources if source.page == name and source.metric}
        self._metrics = prometheus.parse(response.body.decode(errors="replace"), names)

    def select(self, source: Source) -> Any:
        if self._document is not None and source.json_path is not None:
            return source.json_path.search(self._document, _OPTIONS)
        return None if source.metric is None else source.metric.select(self._metrics)
