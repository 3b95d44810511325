"""Builds the HTML and Markdown reports of ``kvtop report``.

`source` opens the input, and `compose` assembles the `sections` into the format-neutral types of
`blocks`. `html` and `markdown` render those.
"""
