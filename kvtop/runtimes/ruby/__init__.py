"""Reads the stacks of Ruby (CRuby) from its memory."""
