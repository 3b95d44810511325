"""A few small recordings of the corpus, for tests that need real runs but not all of them."""

from __future__ import annotations

from corpus.case import RECORDINGS

RUNS = {
    "cluster": RECORDINGS / "demo.kvtop",
    "cpp": RECORDINGS / "stress.kvtop",
    "cpp-attached": RECORDINGS / "price-list.kvtop",
    "go": RECORDINGS / "go-inlined.kvtop",
    "java": RECORDINGS / "java-serial.kvtop",
    "node": RECORDINGS / "node-source-map.kvtop",
    "php": RECORDINGS / "php.kvtop",
    "python": RECORDINGS / "leaderboard.kvtop",
    "shell": RECORDINGS / "shell-script.kvtop",
    "threads": RECORDINGS / "bookings.kvtop",
    "waits": RECORDINGS / "ledger.kvtop",
}
"""One recording for each kind of program."""
