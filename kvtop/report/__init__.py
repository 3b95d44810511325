"""Lays out results for people: those of ``--once``, ``kvtop diff`` and ``kvtop report``.

A result becomes the format-neutral types of `blocks`, which `text`, `markdown` and `html` write.
For ``kvtop report``, `compose` assembles the blocks from the `sections`. ``--once`` prints
the first of those too (`sections.run`).
"""
