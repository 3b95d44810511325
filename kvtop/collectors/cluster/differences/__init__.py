"""Finds the series of a store's own metrics that differ most. It knows no store's names.

There is no end to what clients can ask of a store, so rules cannot cover that. But the store counts
it, on a page that kvtop fetches anyway. `comparer` keeps some of those pages as text. Only during a
trouble, or for a view, `series` turns them into numbers and `ranking` picks a few.
"""
