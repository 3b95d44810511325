"""Finds the members of a cluster that kvtop did not start, and keeps that list up to date.

Members come from local processes, from ``--endpoints``, and from what the members report about each
other. Those reports are untrusted: a listed address is followed only over TLS, and only if the
user's own CA vouches for it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import count, islice
from ssl import SSLContext
from urllib.parse import urlsplit

from kvtop.collectors.cluster.budget import MemberBudget
from kvtop.collectors.cluster.catalog import runs_one_of
from kvtop.collectors.cluster.certificates import Certificates
from kvtop.collectors.cluster.description import Description
from kvtop.collectors.cluster.figures import MAX_MEMBERS, Figures, ListedMember
from kvtop.collectors.cluster.local_ports import (
    accepting_process,
    ip_addresses,
    is_this_machine,
    listens_on,
    name_in,
)
from kvtop.collectors.cluster.member import Member
from kvtop.collectors.cluster.pages import Address, NoRoleError
from kvtop.linux.command_lines import read_command_lines
from kvtop.linux.process_owner import FirstOwners, user_of
from kvtop.linux.procfs import all_pids, process_exists, read_stat
from kvtop.model.events import NodeState, Role
from kvtop.util.http_client import Token
from kvtop.util.loopback import is_loopback_host

_MAX_NAMES = 4 * MAX_MEMBERS
"""Maximum number of member names in one run. A hostile member could list new ones in every
response."""
_MAX_CANDIDATES = 2 * MAX_MEMBERS
_SECONDS_FOR_FIRST_READING = 2.0
"""Timeout for a member's first poll, so that a paused member does not hold up the start."""
_SHORT_ID_LENGTH = 8
_OWNERS_KEY = "cluster"


class Membership:
    """The members of one cluster, by name. Names never change, because they label samples."""

    def __init__(
        self, description: Description, certificates: Certificates, token: Token | None = None
    ) -> None:
        self.description = description
        self.members: dict[str, Member] = {}
        self.non_members: list[Member] = []
        """The selected processes and endpoints that belong to another cluster."""
        self.without_role: dict[int, str] = {}
        """The names, by PID, of the processes that were left out because they report no role."""
        self.certificates = certificates
        self._token = token
        # Any process can call itself a member, and get a certificate from a public CA.
        self._local_token = token if certificates.ca is not None else None
        # A certificate rarely names the loopback address, so the process that holds the port is
        # checked instead. That is not enough for sending a token: the CA also signs for clients and
        # for other services.
        checks_host_name = self._local_token is not None
        self._local_tls = certificates.context(checks_host_name) if certificates else None
        self._started: dict[int, float] = {}
        """The start time of each member's process, by PID, to detect PID reuse."""
        self._rejected: set[tuple[int, float]] = set()
        self._users: set[int | None] = set()
        self._owners = FirstOwners()
        self._names: set[str] = set()
        self._search_budget = MemberBudget()

    @cached_property
    def _tls(self) -> SSLContext:
        return self.certificates.context()

    @property
    def names_by_pid(self) -> dict[int, str]:
        """The names of the members that are running on this machine, by PID."""
        return {member.pid: name for name, member in self.members.items() if member.pid is not None}

    def called(self, id_or_name: str) -> Member | None:
        """Return the member with this ID, or else with this name, or None."""
        by_id = (
            member for member in self.members.values() if id_or_name and member.id == id_or_name
        )
        return next(by_id, None) or self.members.get(id_or_name)

    # At the start

    async def add_endpoints(self, endpoints: Sequence[tuple[str, str, int]]) -> list[Member]:
        """Poll each (scheme, host, port) that the user named, and add it as a member.

        An endpoint is added even if it does not respond. The result has a `Member` for every
        endpoint, including those that were left out as duplicates or as members of another cluster.
        """
        added = []
        for scheme, host, port in endpoints:
            has_tls = scheme == "https" or (not scheme and bool(self.certificates))
            member = Member(self.description)
            member.is_named_by_user = True
            token = self._token if has_tls or is_loopback_host(host) else None
            member.set_address(Address(host, port, self._tls if has_tls else None, token=token))
            added.append(member)
        await asyncio.gather(*map(_first_reading, added), *map(_locate, added))
        listed = [
            entry for newcomer in added if newcomer.figures for entry in newcomer.figures.members
        ]
        for member in added:
            entry = next(
                (listed_entry for listed_entry in listed if _is_listed_as(member, listed_entry)),
                None,
            )
            entry = entry or await self._entry_by_peer_address(member, listed)
            member.id = member.id or (entry.id if entry else "")
            if member.figures and not self._is_same_cluster(member.figures):
                self.non_members.append(member)
            elif self.called(member.id) is None:
                own_name = member.figures.name if member.figures else ""
                self._add(member, own_name or (entry.name if entry else str(member.address)))
        return added

    async def add_processes(self, pids: Collection[int]) -> list[Member]:
        """Poll the processes in ``pids``, and add those that are members.

        Returns a `Member` for every process that was tried, even if it was not added.
        """
        commands = await asyncio.to_thread(_without_forks, read_command_lines(pids))
        await self._match_endpoints(commands)
        tried = await self._try(commands)
        for member in sorted(tried, key=lambda candidate: candidate.figures is None):
            if not member.is_no_member and not self._adopt(member, is_selected=True):
                self.non_members.append(member)
        return tried

    # During the run

    async def search(self) -> list[str]:
        """Find and add the cluster's other local processes.

        Return the names of restarted members.
        """
        self._owners.follow_user_changes()
        commands = await asyncio.to_thread(self._candidates)
        down = [name for name, member in self.members.items() if member.state is NodeState.DOWN]
        await self._match_endpoints(commands)
        # Until a member is known to run here, a process with the same name may be anybody's.
        own = (item for item in commands.items() if user_of(item[0]) in self._users)
        if not self._search_budget.is_exhausted:
            await self._adopt_candidates(dict(islice(own, _MAX_CANDIDATES)))
        return [name for name in down if name in self.names_by_pid.values()]

    async def _adopt_candidates(self, commands: Mapping[int, Sequence[str]]) -> None:
        for member in await self._try(commands):
            self._search_budget.charge(member.budget.spent_seconds)
            has_answered = member.figures is not None or not self.description.pages
            if has_answered and not self._adopt(member, is_selected=False):
                self._rejected.add(_identity(member.pid or 0))

    def note_exits(self) -> list[str]:
        """Mark the members whose process has ended, and return their names."""
        ended = [
            member
            for member in self.members.values()
            if member.pid in self._started
            and _identity(member.pid) != (member.pid, self._started[member.pid])
        ]
        for member in ended:
            del self._started[member.pid or 0]
            answered_at = member.answered_at
            member.set_process(None, NodeState.DOWN)
            member.answered_at = answered_at
        return [member.name for member in ended]

    async def follow_reports(self) -> list[str]:
        """Update the membership from the member lists that the members report.

        Return the names of removed members.
        """
        readings = [
            member.figures
            for member in self.members.values()
            if member.figures and not member.error
        ]
        lists = sorted(
            (reading for reading in readings if reading.members),
            key=lambda reading: reading.role is not Role.LEADER,
        )
        if not lists:
            for figures in readings:
                self._add_peers(figures)
            return []
        for entry in lists[0].members:
            await self._add_listed(entry, lists[0].members)
        listed = {entry.id for figures in lists for entry in figures.members}
        removed = [
            name
            for name, member in self.members.items()
            if member.id and member.id not in listed and not (member.figures and not member.error)
        ]
        for name in removed:
            self.members.pop(name).close()
        return removed

    async def _add_listed(self, entry: ListedMember, listed: Sequence[ListedMember]) -> None:
        member = self.called(entry.id)
        if member is None and (namesake := self.members.get(entry.name)) and not namesake.id:
            member = namesake
        if member is None:
            # The entry may refer to a known member that has not reported its ID yet.
            unidentified = any(not known.id for known in self.members.values())
            if unidentified and len(self.members) >= len(listed):
                return
            for known in list(self.members.values()):
                if await self._entry_by_peer_address(known, listed) == entry:
                    known.id = entry.id
                    return
            member = Member(self.description)
            member.id = entry.id
            if not self._add(member, entry.name):
                return
        member.id = entry.id
        member.ip_addresses = member.ip_addresses or _listed_addresses(entry.url)
        if member.figures is None:
            member.is_learner = entry.is_learner
        if member.pid is None and member.state is NodeState.UP and member.address is None:
            await self._follow(member, entry.url)

    async def _entry_by_peer_address(
        self, member: Member, listed: Sequence[ListedMember]
    ) -> ListedMember | None:
        """Return the entry of a member that does not report its ID, or None if that is unclear.

        A list may have only the addresses at which the members reach each other. A local member's
        process listens on its own, and a remote member is known by its host.
        """
        if member.id or not listed:
            return None
        pid, address = member.pid, member.address
        if pid is None and not member.host and address is not None:
            commands = await asyncio.to_thread(self._candidates)
            pid = await asyncio.to_thread(accepting_process, commands, address.host, address.port)

        def matching() -> dict[str, ListedMember]:
            return {entry.id: entry for entry in listed if _has_address(member, pid, entry.url)}

        found = list((await asyncio.to_thread(matching)).values())
        return found[0] if len(found) == 1 and self.called(found[0].id) is None else None

    async def _follow(self, member: Member, url: str) -> None:
        with suppress(ValueError):
            parts = urlsplit(url)
            is_verifiable = parts.scheme == "https" and self.certificates.ca is not None
            if is_verifiable and parts.hostname and parts.port:
                member.set_address(
                    Address(parts.hostname, parts.port, self._tls, token=self._token)
                )
                await _locate(member)

    def _add_peers(self, figures: Figures) -> None:
        """Add the peers that a member reports, for a store that has no member list.

        etcd keeps reporting a removed peer as disconnected. So if the member and its connected
        peers already form an odd-sized cluster of at least three, the disconnected peers are
        ignored.
        """
        connected = [peer for peer, is_connected in figures.peers.items() if is_connected]
        are_all = bool(connected) and len(connected) % 2 == 0
        peers = connected if are_all else list(figures.peers)
        for peer in peers:
            if self.called(peer) is None and len(self.members) <= len(peers):
                member = Member(self.description)
                member.id = peer
                self._add(member, peer[:_SHORT_ID_LENGTH])

    # Local processes

    def _candidates(self) -> dict[int, list[str]]:
        programs = self.description.settings.programs
        commands = {
            pid: command
            for pid, command in read_command_lines(all_pids()).items()
            if runs_one_of(programs, command) and self._has_same_owner(pid)
        }
        identities = {pid: _identity(pid) for pid in commands}
        self._rejected &= set(identities.values())
        new = [pid for pid in _without_forks(commands) if identities[pid] not in self._rejected]
        return {pid: commands[pid] for pid in new}

    def _has_same_owner(self, pid: int) -> bool:
        # Only root can tell the same user in a container from the one outside.
        has_same_user = not self._users or user_of(pid) in self._users
        return has_same_user and self._owners.allows(_OWNERS_KEY, pid)

    async def _match_endpoints(self, commands: Mapping[int, Sequence[str]]) -> None:
        """Match each local endpoint to the process in ``commands`` that accepts its connections.

        An endpoint behind a proxy or a tunnel gets no process.
        """
        for member in list(self.members.values()):
            address = member.address
            if member.pid is not None or member.host or address is None:
                continue
            free = {pid: commands[pid] for pid in commands.keys() - self.names_by_pid.keys()}
            if pid := await asyncio.to_thread(accepting_process, free, address.host, address.port):
                self._give_process(member, pid)
                member.log_name = name_in(commands[pid], self.description.settings)

    async def _try(self, commands: Mapping[int, Sequence[str]]) -> list[Member]:
        tried = []
        for pid, command in commands.items():
            if pid not in self.names_by_pid:
                member = Member(self.description, name_in(command, self.description.settings))
                member.local_tls, member.local_token = self._local_tls, self._local_token
                member.set_process(pid, NodeState.UP)
                tried.append(member)
        await asyncio.gather(
            *(_first_reading(candidate) for candidate in tried if candidate.can_be_read)
        )
        self.without_role = {
            pid: name
            for pid, name in self.without_role.items()
            if pid not in commands and process_exists(pid)
        }
        for member in tried:
            if member.pid and isinstance(member.error, NoRoleError):
                self.without_role[member.pid] = member.name or f"PID {member.pid}"
        return tried

    def _adopt(self, new: Member, is_selected: bool) -> bool:
        assert new.pid is not None
        figures = new.figures or Figures()
        if not self._is_same_cluster(figures):
            return False
        listed = (entry.name for entry in figures.members if entry.id == figures.id)
        name = new.name or figures.name or next(listed, "")
        known = self.called(figures.id) or self.members.get(name)
        if known is None and not name and not figures.id:
            known = next((e for e in self.members.values() if e.state is NodeState.DOWN), None)
        if known is None:
            is_vouched_for = is_selected or bool(figures.known_ids & self._known_ids())
            # A process that knows no peers can at least be compared with a member that has
            # answered.
            is_comparable = not figures.id or any(member.id for member in self.members.values())
            if not is_vouched_for and (figures.known_ids - {figures.id} or not is_comparable):
                return False
            self._give_process(new, new.pid)
            if not name and new.address is not None and "name" in self.description.figures:
                # The other members may have real names, beside which a made-up number would
                # mislead.
                name = str(new.address)
            elif not name:
                name = new.log_name = self._next_number()
            return self._add(new, name)
        if known.pid is not None:
            return False  # Two clusters use the same ID or name.
        self._give_process(known, new.pid)
        known.log_name = new.log_name or known.log_name
        known.id, known.host = new.id or known.id, ""
        known.local_tls, known.local_token = new.local_tls, new.local_token
        if not known.is_named_by_user:
            known.set_address(new.address)
        return True

    def _is_same_cluster(self, figures: Figures) -> bool:
        readings = [member.figures for member in self.members.values() if member.figures]
        clusters = {reading.cluster for reading in readings} - {""}
        if figures.cluster and clusters:
            return figures.cluster in clusters
        known = self._known_ids()
        tells_peers = "members" in self.description.figures or "peers" in self.description.figures
        return not (tells_peers and figures.id and known) or bool(figures.known_ids & known)

    def _known_ids(self) -> set[str]:
        readings = (member.figures for member in self.members.values() if member.figures)
        own = {member.id for member in self.members.values() if member.id}
        return own.union(*(reading.known_ids for reading in readings))

    def _give_process(self, member: Member, pid: int) -> None:
        if member.state is NodeState.DOWN:
            member.set_process(pid, NodeState.UP)
        member.pid = pid
        _, self._started[pid] = _identity(pid)
        self._users.add(user_of(pid))
        self._owners.remember(_OWNERS_KEY, [pid])

    def _next_number(self) -> str:
        names = (f"node{number}" for number in count(self.description.settings.first))
        return next(name for name in names if name not in self.members)

    def _add(self, member: Member, name: str) -> bool:
        if len(self.members) >= MAX_MEMBERS or len(self._names) >= _MAX_NAMES:
            return False
        member.name = f"{name} ({member.id[:_SHORT_ID_LENGTH]})" if name in self.members else name
        if member.name in self.members:
            return False
        self._names.add(member.name)
        self.members[member.name] = member
        return True


async def _first_reading(member: Member) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(_SECONDS_FOR_FIRST_READING):
            await member.read()
    member.close()


async def _locate(member: Member) -> None:
    if (address := member.address) is None:
        return
    member.host = address.host
    with suppress(TimeoutError):
        async with asyncio.timeout(_SECONDS_FOR_FIRST_READING):
            if await asyncio.to_thread(is_this_machine, address.host):
                member.host = ""
            else:
                member.ip_addresses = await asyncio.to_thread(ip_addresses, address.host, True)


def _host_and_port(url: str) -> tuple[str, int]:
    """Split a URL or ``HOST:PORT``. A missing or invalid part is "" or 0."""
    with suppress(ValueError):
        parts = urlsplit(url if "//" in url else f"//{url}")
        return parts.hostname or "", parts.port or 0
    return "", 0


def _listed_addresses(url: str) -> set[str]:
    """Return the literal IP address in a URL or ``HOST:PORT``. Untrusted names are not resolved."""
    host, _ = _host_and_port(url)
    with suppress(ValueError):
        return ip_addresses(host, may_look_up=False) if host else set()
    return set()


def _has_address(member: Member, pid: int | None, url: str) -> bool:
    host, port = _host_and_port(url)
    addresses = _listed_addresses(url)
    if member.host:
        return host == member.host or not addresses.isdisjoint(member.ip_addresses)
    return pid is not None and any(listens_on(pid, address, port) for address in addresses)


def _is_listed_as(member: Member, entry: ListedMember) -> bool:
    return entry.id == member.id if member.id else entry.url.endswith(f"//{member.address}")


def _identity(pid: int) -> tuple[int, float]:
    stat = read_stat(pid)
    return pid, -1.0 if stat is None or stat.ended else stat.started


def _without_forks(commands: Mapping[int, list[str]]) -> dict[int, list[str]]:
    """Return the processes that may be cluster nodes, in start order.

    This leaves out any process that launched several nodes, and any process that a node has forked.
    """
    stats = [stat for stat in map(read_stat, commands) if stat is not None and not stat.ended]
    children = Counter(stat.parent for stat in stats)
    launchers = {stat.pid for stat in stats if children[stat.pid] > 1}
    nodes = (
        stat
        for stat in sorted(stats, key=lambda stat: (stat.started, stat.pid))
        if stat.pid not in launchers and (stat.parent in launchers or stat.parent not in commands)
    )
    return {stat.pid: commands[stat.pid] for stat in nodes}
