"""Sends measurements to the systems that watch many machines: ClickHouse and Prometheus."""
