"""Output without the UI: ``--once``, ``--batch``, ``--json`` and ``kvtop run``.

`loop` decides when to print. `data` builds the JSON object, and `text` formats that same object,
so the two outputs cannot disagree.
"""
