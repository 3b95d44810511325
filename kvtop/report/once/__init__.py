"""The report of ``--once``, ``--batch``, ``--json`` and ``kvtop watch``.

`data` reads a session into a `model.RunReport`, which `json_output` writes as JSON and `text` lays
out as blocks, so the two outputs cannot disagree.
"""
