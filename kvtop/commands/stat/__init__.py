"""``kvtop stat``: counts events, as ``perf stat`` does, and runs no profiler.

`command` parses the options, `run` measures one run, and `output` prints the runs. The counts come
from `perf_counts`. What perf cannot count comes from `kernel_counts`.
"""
