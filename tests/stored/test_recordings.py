"""Recordings as earlier releases wrote them."""

import pytest

from corpus.replay import replay
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import Batch
from tests.stored import FILES

RECORDINGS = FILES.with_name("recordings")


# The counts are those that 3.3.0 reads.
@pytest.mark.parametrize(
    ("name", "events", "samples", "cause"),
    [
        ("1.0-row-lock", 522, 989, "update thread set read_at"),
        ("1.1-machine-leak", 507, 1064, "sessions.py (PID 16) grows"),
        ("1.1-session-store", 397, 2115, "SESSIONS"),
        ("2.0-demo-kill", 1080, 1080, "node0 killed"),
        ("2.1-etcd-one-disk", 823, 1516, "n0 has a slow disk"),
        ("3.0-go-inlined", 214, 905, "scoreRoutes (routes.go:16)"),
    ],
)
def test_a_recording_opens_whole_and_shows_its_cause(name, events, samples, cause):
    recording = Recording.open(RECORDINGS / f"{name}.kvtop")

    read = list(recording.events())

    assert (len(read), recording.skipped, recording.warning) == (events, 0, "")
    assert sum(len(event.samples) for event in read if isinstance(event, Batch)) == samples
    assert cause in replay(recording.path)["findings"][0]["headline"]
