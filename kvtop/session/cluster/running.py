"""Decides whether the user's target is a cluster, and makes the first contact with it."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from kvtop.collectors.cluster.catalog import SHIPPED, path_of, runs_one_of, shipped_programs
from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.linux.command_lines import read_command_lines
from kvtop.linux.process_owner import user_of
from kvtop.linux.procfs import all_pids, descendants, nearest_roots, read_stat
from kvtop.session.selection import selection
from kvtop.targets.attach import user_name
from kvtop.targets.rules import members_of
from kvtop.util.formatting import listing
lazy from kvtop.collectors.cluster.certificates import (
    FLAGS,
    CertificateError,
    Certificates,
    read_token,
)
lazy from kvtop.collectors.cluster.description import Description, load_description
lazy from kvtop.collectors.cluster.member import Member
lazy from kvtop.collectors.cluster.membership import Membership
lazy from kvtop.collectors.cluster.pages import DeniedError, NoRoleError
lazy from kvtop.util.http_client import NoResponseError, NotTlsError, TlsError
lazy from kvtop.workload.supervisor.cluster_config import ConfigError


def read_description(cluster: str, start_in: Path | None = None) -> Description:
    """Load the store description that ``--cluster`` names. Raises UsageError."""
    try:
        return load_description(path_of(cluster), start_in)
    except ConfigError as error:
        raise UsageError(f"{error}.") from None


def programs_of_clusters(config: Config) -> set[str]:
    """Return the program names, such as etcd, that stand for a whole cluster.

    Such a name, given as a target, selects all matching services. Raises UsageError.
    """
    if config.names_store:
        return set(read_description(config.cluster).settings.programs)
    return {program for programs in shipped_programs().values() for program in programs}


def may_be_cluster(config: Config) -> bool:
    """Return whether the options might select a running cluster. This blocks."""
    _, stores = _candidates(config)
    return bool(stores)


async def find_cluster(config: Config) -> Membership | None:
    """Return the members of the cluster that the options select, or None if they select none.

    Raises:
        UsageError: A certificate, an address or the description is wrong.
    """
    selected, names = await asyncio.to_thread(_candidates, config)
    if not names:
        return None
    failures = []
    for name in names:
        try:
            membership, tried = await _contact(read_description(name), selected, config)
        except CertificateError as error:
            raise UsageError(f"{error}.") from None
        _check_certificates(tried)
        _check_one_cluster(membership)
        _check_some_role(membership)
        if _is_worth_watching(membership, config):
            await membership.follow_reports()
            await membership.search()
            return membership
        failures.append((membership, tried))
    if config.names_store or config.endpoints:
        # Only etcd is tried with etcdctl's variables, which may be what is wrong.
        raise _nothing_found(
            *max(failures, key=lambda failure: bool(failure[0].certificates)), config
        )
    return None


def _candidates(config: Config) -> tuple[list[int], Sequence[str]]:
    """Return the PIDs that the options select, and the names of the stores they might run.

    The PIDs include processes of other users.
    """
    criteria = selection(config)
    selected = [*criteria.pids, *members_of(criteria)]
    if config.names_store:
        return selected, [config.cluster]
    if not selected:
        return selected, SHIPPED if config.endpoints else ()
    # A program that started a store is not itself a store. Only a group, such as a container, is
    # judged by what it contains.
    asked_about = criteria.pids if criteria.is_group else selected
    if not all(map(_is_part_of_store, read_command_lines(asked_about).values())):
        return selected, SHIPPED if config.endpoints else ()
    return selected, _only_store_among(selected)


def _only_store_among(selected: Sequence[int]) -> list[str]:
    """Return ``[name]`` if the selected processes all run the same store, or else [].

    Launchers and the members' helper processes are ignored.
    """
    stats = list(filter(None, map(read_stat, {*all_pids()} - {os.getpid()})))
    family = {*selected, *nearest_roots(stats, selected)}
    stores = {pid: _store_of(command) for pid, command in read_command_lines(family).items()}
    # A launcher, such as a container's init, has children. A member may have a helper.
    parents = {stat.parent for stat in stats}
    helpers = nearest_roots(stats, [pid for pid, store in stores.items() if store])
    found = {
        store for pid, store in stores.items() if store or not (pid in parents or pid in helpers)
    }
    return list(found - {""}) if len(found) == 1 else []


def _is_part_of_store(command: Sequence[str]) -> bool:
    is_raft_server = any(Path(word).name == "raft_server" for word in command[:2])
    return is_raft_server or bool(_store_of(command))


def _store_of(command: Sequence[str]) -> str:
    stores = shipped_programs().items()
    return next((name for name, programs in stores if runs_one_of(programs, command)), "")


async def _contact(
    description: Description, selected: Sequence[int], config: Config
) -> tuple[Membership, list[Member]]:
    """Contact a cluster. Return its membership, and every possible member that was tried."""
    certificates = Certificates(config.cacert, config.cert, config.key)
    if description.path == path_of("etcd"):
        certificates = certificates.or_else_etcdctls(os.environ)
    # Send a token only if the user named the store. Otherwise a process could choose, by its name,
    # which environment variable is sent to it.
    token = read_token(description.settings.token, os.environ) if config.names_store else None
    membership = Membership(description, certificates, token)
    tried = await membership.add_endpoints(config.endpoints)
    has_target = config.attaches or bool(config.endpoints)
    pids = [*selected, *descendants(*selected)] if has_target else all_pids()
    programs = description.settings.programs
    own = [pid for pid, words in read_command_lines(pids).items() if runs_one_of(programs, words)]
    _check_one_owner(own or selected, config)
    # With --cluster, trust the user's selection, whatever the processes are called.
    return membership, tried + await membership.add_processes(own or selected)


def _is_worth_watching(membership: Membership, config: Config) -> bool:
    """Return whether the cluster has members. With ``--endpoints``, one must have answered.

    Without that option, local members count even if they do not answer, because they may be paused.
    """
    members = membership.members.values()
    if config.endpoints:
        return any(member.figures is not None for member in members)
    return bool(members)


def _check_one_owner(pids: Sequence[int], config: Config) -> None:
    """Raise UsageError if PIDs that were selected by name belong to several users.

    Any user can name a program etcd, so the name does not prove that a process is a member.
    """
    if selection(config).is_group or set(pids) <= set(config.attach):
        return
    pids_by_user = defaultdict[int, list[str]](list)
    for pid in pids:
        if (user := user_of(pid)) is not None:
            pids_by_user[user].append(str(pid))
    if len(pids_by_user) > 1:
        choices = (
            f"-p {','.join(own)} for {user_name(user)}" for user, own in pids_by_user.items()
        )
        raise UsageError(f"these processes belong to several users; use {', or '.join(choices)}.")


def _check_certificates(tried: Sequence[Member]) -> None:
    refusals = [member.error for member in tried if isinstance(member.error, TlsError)]
    if refusals and not any(member.figures for member in tried):
        raise UsageError(f"{refusals[0]}: give {FLAGS} as for the store's own client.")


def _check_some_role(membership: Membership) -> None:
    description = membership.description
    readings = [member.figures for member in membership.members.values()]
    has_none = all(figures is not None and figures.role is None for figures in readings)
    if "role" in description.figures and readings and has_none:
        raise UsageError(
            f"no member has a role; check [pages] and role in {description.path.name}."
        )


def _check_one_cluster(membership: Membership) -> None:
    if not membership.non_members:
        return
    if addresses := [
        str(non_member.address) for non_member in membership.non_members if non_member.pid is None
    ]:
        raise UsageError(
            f"--endpoints are not all members of one cluster; leave out {listing(addresses)}."
        )
    first = ",".join(map(str, membership.names_by_pid))
    others = listing([str(non_member.pid) for non_member in membership.non_members])
    choice = f"-p {first}, or one of the others: {others}" if first else "--endpoints or a target"
    raise UsageError(f"these processes are not all members of one cluster; choose {choice}.")


def _nothing_found(membership: Membership, tried: Sequence[Member], config: Config) -> UsageError:
    description = membership.description
    if not tried:
        programs = " or ".join(description.settings.programs)
        if programs and not config.attaches:
            return NoTargetError(
                f"{programs} is not running here; for a remote one, use --endpoints."
            )
        if config.attaches:
            return NoTargetError("the target is not running.")
        return UsageError(f"{config.cluster} has neither programs nor start: add one, or a target.")
    error = tried[0].error or NoResponseError(f"no response from {tried[0].address}")
    if isinstance(error, DeniedError):
        return UsageError(f"{error}.")
    if isinstance(error, NoRoleError) and config.names_store:
        return UsageError(f"{error}; check [pages] and role in {description.path.name}.")
    if not config.endpoints:
        key = "ports" if description.settings.ports else "port_options"
        return UsageError(f"{error}; check {key} in {description.path.name}, or use --endpoints.")
    if isinstance(error, NoResponseError):
        return UsageError(f"{error}; check the address in --endpoints, and that the member runs.")
    if isinstance(error, NotTlsError):
        return UsageError(f"{error}; if that port has no TLS, write http://{tried[0].address}.")
    return UsageError(
        f"{tried[0].address} does not answer as etcd, Consul, Vault or kvtop's store would. If it "
        f"needs TLS, give {FLAGS}; for another store, give its description with --cluster."
    )
