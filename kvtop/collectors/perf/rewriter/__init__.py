"""The stream rewriter, which sits between ``perf record`` and ``perf script``.

`core` passes perf's binary records through the other modules of this package. Some modules repair
or add records, so that perf script can name every frame. Other modules only read the records.
"""
