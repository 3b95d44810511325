"""Reads perf.data files and the text output of ``perf script``."""
