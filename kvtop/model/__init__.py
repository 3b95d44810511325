"""The data that flows through kvtop. Nothing here does I/O.

Collectors emit `events`, whose stacks are those of `profile`, and `state` accumulates them.
"""
