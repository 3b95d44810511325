"""Completes and shortens single stacks, before they are added up into a profile."""
