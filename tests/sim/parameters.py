"""The configuration of a simulator run. Times are microseconds; a pair is a range to draw from."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

TICK = 10_000
NORMAL_DISK_LATENCY = (200, 2_000)


@dataclass(slots=True)
class NetworkQuality:
    """The probabilities and delays of the network between nodes. The default is reliable."""

    drop: float = 0.0
    duplicate: float = 0.0
    delay: tuple[int, int] = (100, 1_000)
    straggle: float = 0.0
    """The share of messages that take up to twenty times longer, and so are reordered."""


@dataclass(frozen=True, slots=True)
class Parameters:
    """A cluster, its load and its faults. The default is three nodes without clients."""

    voters: int = 3
    spares: int = 0
    """Running nodes outside the initial configuration, which the nemesis can add."""
    is_restored: bool = False
    """Whether the voters start from a backup."""

    # Passed to the Raft core
    election_ticks: int = 10
    heartbeat_ticks: int = 2
    pre_vote: bool = True
    check_quorum: bool = True
    max_message_entries: int = 64
    max_message_bytes: int = 1 << 20
    max_inflight_messages: int = 16
    replicates_at_once: bool = True
    snapshot_chunk_bytes: int = 64
    keep_entries: int = 10

    # The node around the core
    snapshot_every: int = 1_000_000
    """The number of applied entries after which a node takes a snapshot."""
    disk_latency: tuple[int, int] = NORMAL_DISK_LATENCY
    apply_delay: int = 0
    """The longest delay between committing an entry and applying it."""
    batch_window: int = 0
    """Writes that arrive within this time share one log entry."""

    # Clients
    clients: int = 0
    keys: int = 2
    think_time: int = 30_000
    """The longest pause between two operations of a client."""
    client_timeout: int = 150_000

    # Faults
    network: NetworkQuality = field(default_factory=NetworkQuality)
    fault_gap: tuple[int, int] = (40_000, 400_000)
    faults: tuple[str, ...] = ()
    """Names of `Nemesis` methods, used equally often. Empty selects a random mix of all."""
    is_formed_first: bool = False
    """Whether the first election is over before the faults begin. It needs all voters, so faults
    can delay it for much of a run."""
    duration: int = 2_500_000
    """How long faults are injected."""

    @classmethod
    def from_seed(cls, seed: int) -> Parameters:
        """Draw random parameters. Reordering these lines changes the run of every seed."""
        rng = random.Random(f"parameters {seed}")
        return cls(
            voters=rng.choice((2, 3, 3, 3, 3, 4, 5, 5)),
            spares=rng.choice((0, 0, 1, 2)),
            election_ticks=rng.choice((4, 6, 10)),
            heartbeat_ticks=rng.choice((1, 2)),
            pre_vote=rng.random() < 0.8,
            check_quorum=rng.random() < 0.9,
            max_message_entries=rng.choice((1, 2, 8, 64)),
            max_message_bytes=rng.choice((40, 200, 1 << 20)),
            max_inflight_messages=rng.choice((1, 2, 16)),
            replicates_at_once=seed % 4 != 3,
            snapshot_chunk_bytes=rng.choice((16, 64, 4096)),
            snapshot_every=rng.choice((5, 20, 60, 1_000_000)),
            keep_entries=rng.choice((0, 3, 20)),
            disk_latency=rng.choice(((100, 500), (200, 5_000), (1_000, 40_000))),
            apply_delay=rng.choice((0, 0, 0, 20_000)),
            clients=rng.choice((1, 2, 4, 6)),
            keys=rng.choice((1, 2, 4)),
            think_time=rng.choice((5_000, 20_000, 60_000)),
            client_timeout=rng.choice((20_000, 60_000, 150_000)),
            network=random_quality(rng),
            fault_gap=rng.choice(((5_000, 80_000), (20_000, 200_000), (50_000, 500_000))),
            batch_window=rng.choice((0, 500, 10_000)),
            is_restored=rng.random() < 0.3,
            is_formed_first=rng.random() < 0.7,
        )


def random_quality(rng: random.Random) -> NetworkQuality:
    """Draw anything from a reliable network to one that drops 30% of all messages."""
    return NetworkQuality(
        drop=rng.choice((0.0, 0.0, 0.01, 0.1, 0.3)),
        duplicate=rng.choice((0.0, 0.0, 0.05, 0.2)),
        delay=rng.choice(((100, 500), (100, 5_000), (1_000, 30_000))),
        straggle=rng.choice((0.0, 0.0, 0.02, 0.15)),
    )
