"""Stores the profiles of many hosts in ClickHouse, and reads them back merged.

Writing: `collect` cuts a run into batches, `spool` keeps them on disk, and `pusher` has `write`
deliver them. Reading: `read` builds a profile from the results of `queries`.

Delivery is at least once, and `schema` makes a repeated row count once.
"""
