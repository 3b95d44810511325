"""Gives ``perf script`` the symbols and unwind tables of JIT-compiled code."""
