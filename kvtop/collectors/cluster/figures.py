"""The values (figures) that a cluster description can select, and checks on this untrusted data."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Annotated, Any, get_type_hints

from msgspec import Struct

from kvtop.collectors.cluster.prometheus import Buckets, to_buckets
from kvtop.model.events import Role
from kvtop.model.events.store_metrics import MAX_METHODS
from kvtop.util import redact
from kvtop.util.bounded_decoders import to_counter
from kvtop.util.sanitize import safe_text

MAX_MEMBERS = 15
"""Maximum number of members accepted, in case a member list is forged. Raft clusters have three to
seven."""
_MAX_NAME_LENGTH = 60
_NOT_IN_NAME = re.compile(r"[^\w.:@+\[\]-]|[\u115f\u1160\u3164\uffa0]")
"""Matches characters not allowed in a name. The last four are Hangul fillers, which are letters but
look like spaces."""
_MAX_MESSAGE_LENGTH = 200
_MAX_EXPONENT = 64
_MAX_SECONDS = 1e12
"""The largest duration accepted, over 30,000 years. Much larger numbers cannot be stored in a
recording."""
_ROLES_BY_FLAG: dict[float, Role] = {1: Role.LEADER, 0: Role.FOLLOWER}
_ROLE_WORDS = {
    "candidate": Role.CANDIDATE,
    "follow": Role.FOLLOWER,
    "learner": Role.FOLLOWER,
    "lead": Role.LEADER,
}


class ListedMember(Struct, frozen=True):
    """An entry in the member list that a cluster member reports."""

    id: str
    name: str
    url: str = ""
    is_learner: bool = False


def to_name(value: Any) -> str:
    """Convert a string, an integer or a Prometheus metric's only label to a safe name.

    The result is one word, so that a member cannot inject a sentence into advice such as "restart
    NAME".
    """
    if isinstance(value, dict) and len(value) == 1:
        (value,) = value
    if not isinstance(value, str | int):
        raise TypeError("expected a text")
    return safe_text(_NOT_IN_NAME.sub("_", _to_message(str(value))), _MAX_NAME_LENGTH)


def to_role(value: Any) -> Role:
    """Convert a word such as "StateLeader" or "following", or an is-leader flag, to a role."""
    if isinstance(value, int | float):
        return _ROLES_BY_FLAG.get(value, Role.UNKNOWN)
    text = to_name(value).lower()
    return next((role for word, role in _ROLE_WORDS.items() if word in text), Role.UNKNOWN)


def _to_message(value: Any) -> str:
    if not isinstance(value, str):
        raise TypeError("expected a text")
    return safe_text(redact.text(value, _MAX_MESSAGE_LENGTH), _MAX_MESSAGE_LENGTH)


def _to_seconds(value: Any) -> float:
    seconds = float(value)
    if not 0 <= seconds <= _MAX_SECONDS:  # Written this way round to reject NaN too.
        raise ValueError("the number is out of range")
    return seconds


def _to_flag(value: Any) -> bool:
    return value not in (0, "", "false")


def _to_log2_buckets(value: Any) -> tuple[tuple[int, int], ...]:
    pairs = value[:_MAX_EXPONENT]
    return tuple((to_counter(bucket, _MAX_EXPONENT), to_counter(count)) for bucket, count in pairs)


def _to_members(value: Any) -> tuple[ListedMember, ...]:
    members = []
    for entry in value[:MAX_MEMBERS]:
        member_id = to_name(entry.get("id") or entry.get("name"))
        name = to_name(entry.get("name") or member_id)
        url = _to_message(entry.get("url") or "")
        members.append(ListedMember(member_id, name, url, bool(entry.get("is_learner"))))
    return tuple(members)


def _to_peers(value: Any) -> dict[str, bool]:
    return {to_name(peer): _to_flag(is_up) for peer, is_up in list(value.items())[:MAX_MEMBERS]}


def _to_calls(value: Any) -> dict[str, int]:
    """Return the total calls by method name.

    Redacting the names is costly, so it is left to the code that emits them.
    """
    called = [(method, total) for method, total in value.items() if total][:MAX_METHODS]
    return {method: to_counter(total) for method, total in called}


_Name = Annotated[str, to_name]
_Message = Annotated[str, _to_message]
_Count = Annotated[int | None, to_counter]
_Seconds = Annotated[float | None, _to_seconds]
_Histogram = Annotated[Buckets, to_buckets]


class Figures(Struct, frozen=True):
    """The values read from a member in one poll. See ``[figures]`` in docs/descriptions.md."""

    role: Annotated[Role | None, to_role] = None
    has_leader: Annotated[bool | None, _to_flag] = None
    leader: _Name = ""
    term: _Count = None
    commit: _Count = None
    applied: _Count = None
    last_index: _Count = None
    leader_changes: _Count = None
    leader_seconds: _Seconds = None
    campaign_seconds: _Seconds = None
    first_commit_seconds: _Seconds = None

    id: _Name = ""
    name: _Name = ""
    cluster: _Name = ""
    version: _Name = ""
    is_learner: Annotated[bool, _to_flag] = False
    members: Annotated[tuple[ListedMember, ...], _to_members] = ()
    peers: Annotated[dict[str, bool], _to_peers] = {}

    syncs: _Count = None
    sync_seconds: _Seconds = None
    sync_histogram: _Histogram = ()
    sync_p99: _Seconds = None
    recent_syncs: Annotated[tuple[tuple[int, int], ...], _to_log2_buckets] = ()
    mean_sync: _Seconds = None
    cpu_seconds: _Seconds = None

    reads: _Count = None
    writes: _Count = None
    write_seconds: _Seconds = None
    request_histogram: _Histogram = ()
    pending_writes: _Count = None
    refused_writes: _Count = None
    failed_requests: _Count = None
    sent_bytes: _Count = None
    calls: Annotated[dict[str, int], _to_calls] = {}

    keys: _Count = None
    db_size: _Count = None
    db_limit: _Count = None
    alarm: _Message = ""
    failure: _Message = ""

    @property
    def found(self) -> set[str]:
        """The names of the fields that have a value."""
        return {name for name in CONVERTERS if getattr(self, name) not in (None, "", (), {})}

    @property
    def known_ids(self) -> set[str]:
        """The IDs of this member and of all the other members that it reports."""
        return {self.id, *self.peers, *(member.id for member in self.members)} - {""}


CONVERTERS: dict[str, Callable[[Any], object]] = {
    name: hint.__metadata__[0]
    for name, hint in get_type_hints(Figures, include_extras=True).items()
}
"""The function that validates and converts each field of `Figures`. It raises one of
`BAD_VALUE`."""
OFTEN_ABSENT = frozenset({"alarm", "failure"})
"""The fields that a healthy member does not report."""
BAD_VALUE = ValueError, TypeError, AttributeError, LookupError, OverflowError
