"""The flamegraph widgets: live, snapshot and differential."""
