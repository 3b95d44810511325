"""Serves the measurements of a live run as Prometheus metrics (``--metrics``).

The run and the scrapers share nothing but an immutable `snapshot.Snapshot`:

1. On the run's event loop, `exporter` reads the run state once a second. It adds the new
   measurements to the counters in `requests`, `stress`, `wall_time` and `raft`, and publishes a
   snapshot.
2. In a thread of its own, `server` responds to scrapes. `exposition` converts the latest snapshot
   to text, and defines the names of all metrics.
"""
