# A pull request against the commit it is based on, measured one after the other on one machine:
# hosted runners differ too much from each other for a baseline that was kept from another day.
# CONTRIBUTING.md explains the commands.
name: Benchmarks

on:
  pull_request:
    paths: ["kvtop/**", "pyproject.toml", ".github/workflows/bench.yml"]
  workflow_dispatch:
    inputs:
      base:
        description: The commit to compare with
        default: HEAD~1

permissions:
  contents: read

concurrency:
  group: bench-${{ github.ref }}
  cancel-in-progress: true

env:
  BASE: ${{ github.event.pull_request.base.sha || inputs.base }}
  # In memory and on the CPU alone; wal.sync and the cluster depend on the runner's disk.
  NAMES: skiplist codec wal.encode statemachine raft parse fold tree layout svg folded

jobs:
  compare:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Let perf sample
        run: |
          sudo sysctl kernel.perf_event_paranoid=-1 kernel.kptr_restrict=0
          sudo apt-get update -q
          sudo apt-get install -q -y linux-tools-common "linux-tools-$(uname -r)"
      - name: Install both
        run: |
          git worktree add "$RUNNER_TEMP/base" "$BASE"
          python -m venv "$RUNNER_TEMP/base-venv"
          "$RUNNER_TEMP/base-venv/bin/pip" install -q -e "$RUNNER_TEMP/base"
          python -m venv "$RUNNER_TEMP/head-venv"
          "$RUNNER_TEMP/head-venv/bin/pip" install -q -e .
      - name: Measure the base
        run: |
          cd "$RUNNER_TEMP/base"
          "$RUNNER_TEMP/base-venv/bin/python" -m benchmarks.micro $NAMES --profile "$GITHUB_WORKSPACE/base.profiles" -- --fast -o "$GITHUB_WORKSPACE/base.json"
      - name: Measure the change, fail where it is slower
        run: |
          "$RUNNER_TEMP/head-venv/bin/python" -m benchmarks.micro $NAMES --profile head.profiles --baseline base.json --fail-on 10 -- --fast -o head.json
      - name: Red and blue flamegraphs of what changed
        if: always() && hashFiles('head.json') != ''
        run: |
          for now in head.profiles/*.kvtop; do
            name=$(basename "$now")
            "$RUNNER_TEMP/head-venv/bin/kvtop" diff "base.profiles/$name" "$now" -o "${now%.kvtop}.diff.svg" || true
          done
      - name: Summary
        if: always() && hashFiles('head.json') != ''
        run: |
          "$RUNNER_TEMP/head-venv/bin/python" -m pyperf compare_to base.json head.json --table --table-format md >> "$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: benchmarks
          path: |
            base.json
            base.profiles/
            head.json
            head.profiles/
