"""Resolves addresses to function names, and reads source text, from a target's files."""
