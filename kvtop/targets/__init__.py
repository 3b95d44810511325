"""Finds the processes that a user means, and checks that kvtop can profile them."""
