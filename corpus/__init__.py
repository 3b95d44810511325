"""Recordings of programs whose problems are known, to test the diagnosis. See README.md."""
