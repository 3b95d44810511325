"""Explains the run time of a command that ran to its end.

`family` knows who started whom, `critical_path` finds the threads that the run was waiting for,
and `account` makes an outline of their time.
"""
