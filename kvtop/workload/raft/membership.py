"""Quorums and cluster membership (dissertation, chapter 4).

Raft is safe because any two majorities share a node, which remembers its entries and its votes. A
node whose directory is new, restored or copied may have forgotten some. Such a node is *unproven*,
and one rule applies to elections, commits and reads alike:

    A quorum is either a majority of the voters, not counting unproven ones, or all voters.

Either kind shares a node that kept its data with every earlier quorum, as long as only a minority
has lost data. The second kind lets a cluster start whose nodes are all new, or were all moved.

A node is proven once it has stored an entry that the leader appended after hearing from it, and a
quorum has committed that entry. The node then has every committed entry. The votes that it has
forgotten are harmless, because their candidates lack the new entry and can no longer win.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable

from kvtop.workload.raft.types import (
    ChangeKind,
    ChangeRefused,
    ConfigChange,
    Configuration,
    Entry,
    EntryKind,
)

_COUNTS = struct.Struct("<HH")
"""The header of an encoded configuration: the numbers of voters and learners. Their IDs follow, and
then the removed IDs. Among those, logs of kvtop 3.3 and earlier repeat the IDs of members."""
_NODE_ID = struct.Struct("<I")


def majority(voters: Collection[int]) -> int:
    """Return the size of a quorum. Without voters it is 1, so no quorum is possible."""
    return len(voters) // 2 + 1


def has_quorum(
    voters: Collection[int], nodes: Collection[int], unproven: Collection[int] = ()
) -> bool:
    """Return whether ``nodes`` include a quorum of ``voters``."""
    return quorum_index(voters, nodes.__contains__, unproven) > 0


def quorum_index(
    voters: Collection[int], match: Callable[[int], int], unproven: Collection[int] = ()
) -> int:
    """Return the highest index that is on a quorum. ``match`` returns a voter's match index."""
    if not voters:
        return 0
    indexes = sorted([0 if voter in unproven else match(voter) for voter in voters], reverse=True)
    on_majority = indexes[majority(voters) - 1]
    return max(on_majority, min(map(match, voters))) if unproven else on_majority


def encode_configuration(config: Configuration) -> bytes:
    """Return the data of a CONFIG entry."""
    ids = [*sorted(config.voters), *sorted(config.learners), *sorted(config.removed)]
    counts = _COUNTS.pack(len(config.voters), len(config.learners))
    return counts + b"".join(map(_NODE_ID.pack, ids))


def decode_configuration(data: bytes) -> Configuration:
    """Parse the data of a CONFIG entry. Raises ValueError."""
    try:
        voter_count, learner_count = _COUNTS.unpack_from(data)
        ids = [node for (node,) in _NODE_ID.iter_unpack(data[_COUNTS.size :])]
    except struct.error as error:
        raise ValueError(f"invalid configuration: {error}") from None
    member_count = voter_count + learner_count
    if len(ids) < member_count:
        raise ValueError(f"invalid configuration: {len(ids)} IDs for {member_count} members")
    return Configuration(
        voters=frozenset(ids[:voter_count]),
        learners=frozenset(ids[voter_count:member_count]),
        removed=frozenset(ids[member_count:]).difference(ids[:member_count]),
    )


def apply_change(config: Configuration, change: ConfigChange) -> Configuration:
    """Return the configuration after a change. Raises ChangeRefused."""
    if change.kind is not ChangeKind.REMOVE:
        refuse_removed(change.node, config.removed)
    node = frozenset((change.node,))
    voters, learners = config.voters - node, config.learners - node
    if change.kind is ChangeKind.ADD_VOTER:
        voters |= node
    elif change.kind is ChangeKind.ADD_LEARNER:
        learners |= node
    if not voters:
        raise ChangeRefused("the last voter cannot be removed")
    changed = Configuration(voters, learners, config.removed | (config.members - voters - learners))
    if changed == config:
        raise ChangeRefused("this change would have no effect")
    return changed


def refuse_removed(node: int, removed: Collection[int]) -> None:
    """Raise ChangeRefused if ``node`` is among the ``removed`` IDs."""
    if node in removed:
        raise ChangeRefused(
            f"node {node} was removed from the cluster, and its number cannot be used again: "
            "give the new node a new number"
        )


class ConfigHistory:
    """The configurations in the log, each with the index of its entry.

    A configuration takes effect as soon as it is appended (dissertation 4.1). Truncating the log
    can therefore revert to an earlier one, which is why the history is kept.

    Invariant: the history is never empty. Its first item is in effect at the start of the log.
    """

    def __init__(self, index: int, config: Configuration, entries: Iterable[Entry]) -> None:
        """Start with the configuration of the snapshot at ``index``, and the entries after it."""
        self._history = [(index, config)]
        self.current_index, self.current = index, config
        self.extend(entries)

    def at(self, index: int) -> Configuration:
        """Return the configuration in effect at ``index``. Raises ValueError if compacted."""
        for start, config in reversed(self._history):
            if start <= index:
                return config
        raise ValueError(f"the configuration at {index} was compacted away")

    def extend(self, entries: Iterable[Entry]) -> None:
        """Record the configurations among entries that were just appended to the log."""
        for entry in entries:
            if entry.kind is EntryKind.CONFIG:
                self._history.append((entry.index, decode_configuration(entry.data)))
                self.current_index, self.current = self._history[-1]

    def truncate_from(self, index: int) -> None:
        """Discard the configurations at ``index`` and later, reverting to the previous one."""
        while len(self._history) > 1 and self._history[-1][0] >= index:
            self._history.pop()
        self.current_index, self.current = self._history[-1]

    def compact(self, index: int) -> None:
        """Discard the configurations that were superseded at or before ``index``."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            self._history.pop(0)
