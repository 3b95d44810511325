"""Attributes the samples of compiled functions to instructions and source lines."""
