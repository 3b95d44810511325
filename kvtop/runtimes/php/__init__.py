"""Reads the stacks of PHP from its memory."""
