name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # Every night, all tests run.

permissions:
  contents: read

concurrency:
  group: test-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      TESTS: ${{ github.event_name == 'schedule' && 'make test-all' || '.ci/run' }}
      PYTEST_ADDOPTS: --strict-skips
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install perf and allow profiling
        run: |
          sudo sysctl kernel.perf_event_paranoid=-1 kernel.kptr_restrict=0 kernel.yama.ptrace_scope=0
          sudo apt-get update -q
          sudo apt-get install -q -y linux-tools-common "linux-tools-$(uname -r)"
          sudo --preserve-env scripts/system-packages.sh test-all
      # As root, because a skipped test fails here.
      - run: sudo --preserve-env env "PATH=$PATH" "PYTHON=$pythonLocation/bin/python" $TESTS
      - if: github.event_name == 'schedule'
        run: sudo --preserve-env env "PATH=$PATH" "PYTHON=$pythonLocation/bin/python" .venv/bin/python -m pytest -m release

  # Each run has seeds of its own. To repeat a failure: python -m tests.sim --first SEED --seeds 1
  simulate:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python -m pip install -e .
      - name: Simulate Raft clusters with new seeds
        run: |
          seeds=10000
          first=$((GITHUB_RUN_ID * seeds))
          echo "Seeds $first to $((first + seeds - 1))"
          python -m tests.sim --first "$first" --seeds "$seeds"

  # The README's commands, in containers in which root may neither mount nor use perf. None of them has
  # Python 3.15, so make has to download it.
  container:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        image: ["debian:12", "ubuntu:22.04", "ubuntu:24.04"]
    container: ${{ matrix.image }}
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - run: |
          apt-get update -q
          apt-get install -q -y make python3-venv
      - uses: actions/checkout@v7
      - run: make run ARGS="--once --duration 5"
      - run: make test
      - run: make install && kvtop --version
