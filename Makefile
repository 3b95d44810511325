# make run    create the environment and start kvtop     (make run ARGS="--clients 16")
# make install    install the commands, for sudo too (PREFIX=DIR: elsewhere; make uninstall)
# make test   create the environment and pass the tests (make test-all: each of them)
# make explore, make sim, make torture    look for what no test has met yet: minutes, by chance
# make distros    follow the README on fresh Debians, with their Pythons and perfs (root, debootstrap)
.DEFAULT_GOAL := run
SHELL := /bin/bash
PYTHON ?= $(shell scripts/find-python.sh)
BIN := .venv/bin
# Tests at a time (0: one after the other, in one process); a file's own never run beside each other.
WORKERS ?= 3
# Of the tests that ARGS names one of the two kinds may be missing: pytest ends with 5 then.
NONE = $(if $(ARGS),|| test $$? = 5)
# Of the tests with real processes one in three, others at each commit; all of those that ARGS names.
CHECK = $(BIN)/python -m pytest $(if $(ARGS),,--sample)
BESIDE := -n $(WORKERS) --dist loadfile --no-loadscope-reorder

.PHONY: run install uninstall test test-all lint check explore sim torture distros clean

run: .venv/run.stamp
	@$(BIN)/kvtop $(ARGS)

install:
	@scripts/install.sh

uninstall:
	@scripts/install.sh remove

test: lint check

lint: .venv/test.stamp
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# First all that may run beside others (more of it waits than computes), then what measures alone.
# What fails beside others runs once more by itself: that run is its verdict, so that a test is not
# blamed for the company it had.
check: .venv/test.stamp
	@$(BIN)/python -m compileall -q kvtop  # or each process of a test would compile what changed
	$(CHECK) --cache-clear -m 'not slow and not alone' $(BESIDE) $(ARGS) || case $$? in \
	1) $(BIN)/python -m pytest -m 'not slow and not alone' --last-failed --exitfirst $(ARGS) ;; \
	5) $(if $(ARGS),true,false) ;; *) false ;; esac
	$(CHECK) -m 'not slow and alone' $(ARGS) $(NONE)

test-all: lint
	$(BIN)/python -m pytest -m "" $(ARGS)

explore: .venv/test.stamp
	$(BIN)/python -m pytest -m 'hypothesis and not slow' --hypothesis-profile explore $(BESIDE) $(ARGS)

sim: .venv/test.stamp
	$(BIN)/python -m tests.sim --seeds 10000

torture: .venv/run.stamp
	$(BIN)/python -m tests.torture.main --seconds 600

distros:
	@scripts/distros.sh

.venv/run.stamp: pyproject.toml
	@scripts/system-packages.sh run
	@echo "Installing kvtop and what it needs into .venv"
	@test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@$(BIN)/python -m pip install --disable-pip-version-check --editable .
	@$(BIN)/python -m compileall -q kvtop  # or the first start would wait for it
	@touch $@

.venv/test.stamp: pyproject.toml .venv/run.stamp
	@scripts/system-packages.sh test
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --editable '.[test]'
	@touch $@

clean:
	rm -rf .venv .mypy_cache .pytest_cache .ruff_cache .hypothesis
