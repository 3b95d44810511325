"""Finds the service, container or unit that a user means by a name, by :PORT or by HOST:PORT."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Container, Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address

from msgspec import Struct

from kvtop.linux.listeners import ListeningSocket, listening_sockets
from kvtop.linux.permission_hints import other_processes_hint, permission_hint
from kvtop.linux.process_owner import ROOT, FirstOwners, user_of
from kvtop.linux.procfs import proc_link, read_stat
from kvtop.model.events import Service
from kvtop.targets.attach import AttachError, user_name
from kvtop.targets.peers import are_one_cluster
from kvtop.targets.published_ports import FORWARDERS, published_as
from kvtop.targets.rules import CONTAINER_ID, ProcessSelection, members_of
from kvtop.targets.services import ServiceFinder, selection_of
from kvtop.util.sanitize import safe_text

_PORT = re.compile(r"\[?(?P<host>[^\[\]\s]*)\]?:(?P<port>[0-9]{1,5})")
_MAX_CHOICES_IN_LINE = 4
_MAX_WORD_LENGTH = 60


class UnclearService(AttachError):
    """A name or port matches no service, or several. ``choices`` lists the candidates."""

    def __init__(
        self, word: str, problem: str, choices: Sequence[Service] = (), is_ambiguous: bool = False
    ) -> None:
        listed = (f"-p {pid_list(s)} for {s.name}" for s in choices[:_MAX_CHOICES_IN_LINE])
        super().__init__(f"{problem}; use {', or '.join(listed)}" if choices else problem)
        self.word = word
        self.problem = problem
        self.choices = choices
        self.is_ambiguous = is_ambiguous


class _Port(Struct, frozen=True):
    number: int
    addresses: set[IPv4Address | IPv6Address]
    """The IP addresses to match. An empty set matches any address."""

    def accepts(self, listening: ListeningSocket) -> bool:
        return listening.port == self.number and self.has_address(listening.address)

    def has_address(self, address: IPv4Address | IPv6Address) -> bool:
        return not self.addresses or address.is_unspecified or address in self.addresses


def find_services(
    words: Sequence[str], owners: FirstOwners, clusters: Container[str] = ()
) -> ProcessSelection:
    """Return the processes of the service behind each name or port. Raises AttachError.

    A name may match several services of one user. All are selected if the name is in ``clusters``,
    or if the services are connected to each other as peers.
    """
    if not words:
        return ProcessSelection()
    finder = ServiceFinder()
    services = [service for service in finder.scan() if service.pid != os.getpid()]
    found = [
        (word in clusters and _select_all(word, finder, services, owners))
        or _select(word, finder, services, owners)
        for word in words
    ]
    return ProcessSelection(
        tuple(pid for selection in found for pid in selection.pids),
        container=",".join(selection.container for selection in found if selection.container),
        unit=",".join(selection.unit for selection in found if selection.unit),
        sockets=frozenset(listening for selection in found for listening in selection.sockets),
    )


def services_called(name: str) -> list[Service]:
    """Return the running services that have this name, or whose container or unit has it."""
    finder = ServiceFinder()
    services = finder.scan()
    members = members_of(_group_called(name, services))
    return list(_called(name, finder, services)) or [s for s in services if s.pid in members]


def program_names() -> dict[str, str]:
    """Return the process name of each running service, keyed by its full and its short form.

    For example, both "redis" and "redis-server" map to "redis-server".
    """
    stats = (read_stat(service.pid) for service in ServiceFinder().scan())
    names = [stat.comm for stat in stats if stat is not None and not stat.is_kernel_thread]
    return {name.partition("-")[0]: name for name in names} | {name: name for name in names}


def pid_list(service: Service) -> str:
    """Return the value of ``--attach`` that selects a service and no other."""
    return ",".join(map(str, selection_of(service).pids))


def _select(
    word: str, finder: ServiceFinder, services: Sequence[Service], owners: FirstOwners
) -> ProcessSelection:
    if address := _PORT.fullmatch(word):
        port = _Port(int(address["port"]), _local_addresses(address["host"]))
        return _select_by_port(word, port, finder, services, owners)
    return _select_by_name(word, finder, services, owners)


def _select_all(
    name: str, finder: ServiceFinder, services: Sequence[Service], owners: FirstOwners
) -> ProcessSelection | None:
    matches = [
        service for service in _called(name, finder, services) if owners.allows(name, service.pid)
    ]
    # A script such as etcd.py also matches the name. Use it only if the store itself is not
    # running.
    stores = [
        service
        for service in matches
        if not finder.invocation_of(service.pid).script.startswith(f"{name}.")
    ]
    matches = stores or matches
    if len({user_of(service.pid) for service in matches}) != 1:
        return None
    owners.remember(name, [service.pid for service in matches])
    return ProcessSelection(tuple(pid for service in matches for pid in selection_of(service).pids))


def _select_by_name(
    word: str, finder: ServiceFinder, services: Sequence[Service], owners: FirstOwners
) -> ProcessSelection:
    shown = safe_text(word, _MAX_WORD_LENGTH)
    matches = {service.pid: service for service in _called(word, finder, services)}
    group = _group_called(word, services)
    members = members_of(group)
    if members and not matches:
        # Record the owner, because anybody could take the name during a restart.
        owners.remember(word, members)
        return group
    if not matches:
        choices = [s for s in services if word.lower() in f"{s.name} {s.container}".lower()]
        problem = f"no running program, container or unit is called {shown}"
        if hint := other_processes_hint():  # Container and unit names are visible only on the host.
            problem = f"no running program is called {shown}{hint}"
        raise UnclearService(word, problem, choices)
    # Consider only listening processes, because a store's client may be the same program.
    servers = [match for match in matches.values() if any(map(finder.sockets_of, match.pids))]
    is_cluster = len(servers) > 1 and are_one_cluster([server.pids for server in servers])
    if is_cluster and (cluster := _select_all(word, finder, servers, owners)):
        return cluster
    several = f"running programs are called {shown}"
    if group.container and members and matches.keys().isdisjoint(members):
        matches |= {service.pid: service for service in services if service.pid in members}
        several = f"services or their containers are called {shown}"
    return selection_of(_only_one(word, matches, several, owners))


def _group_called(word: str, services: Sequence[Service]) -> ProcessSelection:
    """Select the container with this name, or else the systemd unit.

    The container wins because a unit with the same name usually does nothing but start it.
    """
    if CONTAINER_ID.fullmatch(word) or any(service.container == word for service in services):
        return ProcessSelection(container=word)
    return ProcessSelection(unit=word)


def _select_by_port(
    word: str, port: _Port, finder: ServiceFinder, services: Sequence[Service], owners: FirstOwners
) -> ProcessSelection:
    shown = safe_text(word, _MAX_WORD_LENGTH)
    matches = _listening_on(port, finder, services)
    inner_ports: dict[int, _Port] = {}
    forwarders = {pid for pid in matches if finder.invocation_of(pid).program in FORWARDERS}
    network = proc_link("self/ns/net")
    if all(pid in forwarders or proc_link(f"{pid}/ns/net") != network for pid in matches):
        if inner_ports := _behind_published(port, finder, services):
            matches = {
                pid: candidate
                for candidate in services
                for pid in candidate.pids
                if pid in inner_ports
            }
        elif forwarders:
            choices = [service for service in services if service.container and service.ports]
            holder = matches[min(forwarders)].name
            problem = f"{holder} holds {shown}, and kvtop cannot tell which server is behind it"
            raise UnclearService(word, problem, choices)
    if not matches:
        choices = [service for service in services if service.ports]
        raise UnclearService(word, f"nothing listens on {shown}", choices)
    service = _only_one(word, matches, f"services listen on {shown}", owners)
    port = next((inner_ports[pid] for pid in service.pids if pid in inner_ports), port)
    return _holders_of_port(port, finder, service)


def _behind_published(
    port: _Port, finder: ServiceFinder, services: Sequence[Service]
) -> dict[int, _Port]:
    """Find the container services behind a published host port.

    Return the port inside the container, keyed by each service's first listening PID.
    """
    contained = [service for service in services if service.container]
    listeners = {}
    for published in published_as(port.number, (service.pid for service in contained)):
        if not port.has_address(published.address):
            continue
        # The containers of a pod share their network.
        members = members_of(ProcessSelection(container=published.container_id))
        networks = {proc_link(f"{pid}/ns/net") for pid in members}
        inner = _Port(published.inner_port, set())
        for service in contained:
            holders = _listeners(inner, finder, service)
            if holders and proc_link(f"{holders[0]}/ns/net") in networks:
                listeners[holders[0]] = inner
    return listeners


def _listeners(port: _Port, finder: ServiceFinder, service: Service) -> list[int]:
    return [pid for pid in service.pids if any(map(port.accepts, finder.sockets_of(pid)))]


def _only_one(word: str, matches: dict[int, Service], several: str, owners: FirstOwners) -> Service:
    """Return the only match whose user ``owners`` allows, or raise AttachError.

    If there are multiple matches, the error message is their count followed by ``several``, such as
    "services listen on :80".
    """
    allowed = {pid: service for pid, service in matches.items() if owners.allows(word, pid)}
    if not allowed:
        raise AttachError(f"{safe_text(word, _MAX_WORD_LENGTH)} has another owner than before")
    if len(allowed) > 1:
        raise UnclearService(
            word, f"{len(allowed)} {several}", [*allowed.values()], is_ambiguous=True
        )
    owners.remember(word, allowed)
    (service,) = allowed.values()
    return service


def _holders_of_port(port: _Port, finder: ServiceFinder, service: Service) -> ProcessSelection:
    """Select the service's top-level processes owned by root or by a user who listens on the port.

    If there are none, select the first process that listens on the port. The selection includes the
    listening sockets, which `ForeignProcesses` uses to leave out worker pools that a root master
    runs for other users on other ports.
    """
    held = [(pid, s) for pid in service.pids for s in finder.sockets_of(pid) if port.accepts(s)]
    users = {ROOT, *(user_of(pid) for pid, _ in held)}
    pids = tuple(pid for pid in selection_of(service).pids if user_of(pid) in users)
    return ProcessSelection(
        pids or (held[0][0],), sockets=frozenset(listening for _, listening in held)
    )


def _called(name: str, finder: ServiceFinder, services: Iterable[Service]) -> Iterator[Service]:
    for service in services:
        stats = (read_stat(pid) for pid in service.pids if pid != os.getpid())
        named = {
            stat.pid: stat
            for stat in stats
            if stat is not None
            and not (stat.ended or stat.is_kernel_thread)
            and name in (stat.comm, *finder.invocation_of(stat.pid).aliases)
        }
        if service.pid in named:
            yield service
            continue
        # A program that a script has just started is still grouped with the script. Select only the
        # program.
        for pid, stat in named.items():
            if stat.parent not in named:
                yield finder.service_of_step(pid)


def _listening_on(
    port: _Port, finder: ServiceFinder, services: Iterable[Service]
) -> dict[int, Service]:
    """Return the services that listen on a port, keyed by their first listening PID.

    Containers count only if nothing matches in kvtop's own network namespace.
    """
    network = proc_link("self/ns/net")
    ours, in_containers = {}, {}
    for service in services:
        holders = _listeners(port, finder, service)
        if any(proc_link(f"{pid}/ns/net") == network for pid in holders):
            ours[holders[0]] = service
        elif holders and not port.addresses:
            in_containers[holders[0]] = service
    held = {
        listening
        for service in ours.values()
        for pid in service.pids
        for listening in finder.sockets_of(pid)
    }
    hidden = [
        s for s in filter(port.accepts, listening_sockets(os.getpid()).values()) if s not in held
    ]
    if finder.may_lack_ports and (hidden or not (ours or in_containers)):
        raise AttachError(
            f"cannot tell who listens on port {port.number}: some processes have too many files "
            "or sockets to search; give a PID instead"
        )
    if not ours and hidden:
        fix = permission_hint() if os.geteuid() else "it may be outside this container"
        owner = user_name(hidden[0].uid)
        raise AttachError(
            f"cannot see which process of user {owner} listens on port {port.number}: {fix}"
        )
    return ours or in_containers


def _local_addresses(host: str) -> set[IPv4Address | IPv6Address]:
    """Return a host's addresses on this machine, or an empty set for "any". Raises AttachError."""
    if host in ("", "*"):
        return set()
    shown = safe_text(host, _MAX_WORD_LENGTH)
    try:
        results = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        raise AttachError(f"there is no host {shown}; for this machine, use :PORT") from None
    addresses = set()
    for family, kind, _, _, address in results:
        try:
            with socket.socket(family, kind) as probe:
                probe.bind(address)
        except OSError:
            continue
        addresses.add(ip_address(str(address[0]).partition("%")[0]))
    if not addresses:
        raise AttachError(f"{shown} is not this machine: run kvtop there, with :PORT")
    return addresses
