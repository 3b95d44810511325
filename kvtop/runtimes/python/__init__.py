"""Reads the stacks and asyncio tasks of Python programs."""
