"""Runs without the UI: ``--once``, ``--batch``, ``--json`` and ``kvtop watch``.

`loop` decides when to print. `data` reads a session into a `model.RunReport`, which `json_output`
writes as JSON and `text` lays out as blocks, so the two outputs cannot disagree.
"""
