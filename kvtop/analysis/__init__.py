"""Derives meaning from measurements: pure functions of the run state, with no I/O or wording."""
