command -v redis-server redis-benchmark
