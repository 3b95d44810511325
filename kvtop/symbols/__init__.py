"""Reads what a program's files say about its functions."""
