"""Output without the UI: ``--once``, ``--batch``, ``--json`` and ``kvtop run``.

`loop` decides when to print. `data` builds the report as one object, and both `text` and
`json_output` format that object, so the two outputs cannot disagree.
"""
