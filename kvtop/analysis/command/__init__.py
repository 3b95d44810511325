"""Explains the run time of a command (``kvtop -- COMMAND``) that ran to its end.

1. `family` builds the process tree, and groups the processes into child commands.
2. `critical_path` finds the thread that the run was waiting for at each moment.
3. `path_slices` adds stacks to that path.
4. `account` summarizes the path as a short tree. `time_breakdown` has the types of the result.
"""
