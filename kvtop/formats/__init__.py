"""Readers and writers for profile file formats, with one module per format.

`kvtop.formats.read` opens a file of any format, and `kvtop.formats.write` renders one.
"""
