# make run        Set up the environment and start kvtop (make run ARGS="--clients 16").
# make install    Put kvtop on the PATH, also for sudo. make uninstall removes it.
# make test       Set up the environment, then run the tests that pass on any machine.
# make lint       Run ruff, mypy and the import rules.
# make test-all   Run the linters, and the live tests too, and report coverage.
# make dist       Build the sdist and the wheel into dist/, and test the wheel.
# make bench      Compare kvtop with perf, py-spy, inferno and etcd (ARGS="python store"); needs root.
# make docs       Update the generated parts of the manual, and build its site in build/docs.
# make clean      Remove the environment and the caches.
# CONTRIBUTING.md has the commands for rarer jobs.
.DEFAULT_GOAL := run
SHELL := /bin/bash
# To choose the interpreter of a new environment: make run PYTHON=/path/to/python3.15
export PYTHON
run bench: PYTHON_PREFERENCE := fast
BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest
# The number of test processes: one for each CPU, or 0 for none. A file's tests never overlap.
WORKERS ?= logical
LIVE_WORKERS ?= 2
BY_FILE := --dist loadfile --no-loadscope-reorder
# Each process imports all tests, so more than a few only cost memory.
PARALLEL := -n $(WORKERS) --maxprocesses 4 $(BY_FILE)
UNMARKED := not (live or release)
# pytest exits with 5 if it selected no test, which is fine for one pass over the files in ARGS.
ALLOW_EMPTY = $(if $(ARGS),|| test $$? = 5)
# Without bytecode files, each test process and each of its children would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE
PERF_TESTS := tests/collectors/perf tests/collectors/trace tests/e2e/test_counters.py tests/faults/test_perf.py \
	tests/formats/test_abridged.py
# These are slow, but the addresses in a crash's stack differ between versions of perf.
CRASH_TESTS := tests/e2e/test_crashes.py
TEST_ALL_PASS = $(PYTEST) $(BY_FILE) --cov --cov-append --cov-report= $(ARGS)

.PHONY: run install uninstall test lint test-all dist bench docs clean

run: .venv/run.stamp
	@$(BIN)/kvtop $(ARGS)

install:
	@scripts/install.sh

uninstall:
	@scripts/install.sh remove

test: .venv/test.stamp
	@echo "1 of 2: the tests that need nothing of this machine"
	@$(PYTEST) -m '$(UNMARKED)' --hypothesis-profile quick $(PARALLEL) $(ARGS)
	@echo "2 of 2: kvtop in a real terminal"
	@$(PYTEST) tests/e2e/test_journey.py

lint: .venv/test.stamp
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# Live tests leave room for the programs that they watch, and those marked "alone" get all of it.
test-all: .venv/test-all.stamp lint
	@$(BIN)/coverage erase
	$(TEST_ALL_PASS) -m '$(UNMARKED)' $(PARALLEL) $(ALLOW_EMPTY)
	$(TEST_ALL_PASS) -m 'live and not (alone or release)' -n $(LIVE_WORKERS) $(ALLOW_EMPTY)
	$(TEST_ALL_PASS) -m 'alone and not release' -n 0 $(ALLOW_EMPTY)
	$(BIN)/coverage report
	scripts/with-newest-perf.sh $(PYTEST) $(BY_FILE) -n $(LIVE_WORKERS) \
		-m 'live and not (slow or alone or release)' $(PERF_TESTS)
	scripts/with-newest-perf.sh $(PYTEST) -m live $(CRASH_TESTS)

dist:
	@scripts/build-dist.sh

bench: .venv/test-all.stamp
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[bench]'
	@$(BIN)/python -m benchmarks.peers $(ARGS)

docs: .venv/docs.stamp
	@$(BIN)/python scripts/reference_docs.py
	@$(BIN)/python scripts/manpage.py
	@scripts/build-site.sh $(BIN)/python build/docs

.venv/run.stamp: pyproject.toml
	@scripts/system-packages.sh run
	@test -x $(BIN)/pip && PYTHON=$(BIN)/python scripts/find-python.sh >/dev/null 2>&1 || \
		scripts/create-venv.sh .venv $(PYTHON_PREFERENCE)
	@echo "Installing kvtop and what it needs into .venv (about a minute, only this once)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable .
	@echo "Compiling its modules"
	@$(BIN)/python -m compileall -q kvtop  # or the first start would wait for it
	@touch $@

.venv/test.stamp: pyproject.toml scripts/system-packages.sh .venv/run.stamp
	@scripts/system-packages.sh test
	@echo "Installing the test tools into .venv"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[test]'
	@touch $@

.venv/docs.stamp: .venv/test.stamp
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[docs]'
	@touch $@

.venv/test-all.stamp: .venv/docs.stamp
	@scripts/system-packages.sh test-all
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[test,test-all]'
	@touch $@

clean:
	rm -rf .venv .mypy_cache .pytest_cache .ruff_cache .hypothesis
