"""Profiles as pure data: frames, stacks, the sample ring and call trees. No I/O and no UI.

Most functions here work on *stack counts*: a mapping from stack ID to a weight, usually the number
of samples that had this stack. The IDs refer to a `StackTable`.
"""
