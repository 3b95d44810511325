"""Adds up samples by function, and tells the application's functions from its libraries'."""
