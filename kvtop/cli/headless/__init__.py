"""Runs without the UI. `loop` decides when to print a report of `kvtop.report.once`."""
