"""Writes the events of a run to a ``.kvtop`` file, and reads them back.

`writer` and `reader` handle the file, `codec` and `samples` encode single events, and `player`
seeks within a recording. docs/internals/recording.md specifies the format.
"""
