"""Compares two runs for ``kvtop diff``, and separates real changes from noise.

`inputs` loads the files into the types of `model`. `metrics` and `functions` test each change with
`statistics`, and `gate` evaluates the ``--fail-on`` conditions. `comparison` is the entry point.
`headline`, `text` and `json_output` present its result.
"""
