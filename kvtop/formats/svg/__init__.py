"""Writes interactive SVG flamegraphs, and reads them back."""
