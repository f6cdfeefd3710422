# `make help` lists the targets. The virtual environment makes itself, in .venv, on first use.

PYTHON ?= $(shell command -v python3.15 || command -v python3)
VENV := .venv
RUN := $(VENV)/bin/python
PIP := $(RUN) -m pip install --quiet --disable-pip-version-check

# Python keeps its byte code, whatever the environment says: the tests start it many hundred times.
export PYTHONDONTWRITEBYTECODE :=

# ARGS goes to the program behind the target: `make test ARGS="tests/unit -k config"`.
ARGS :=
# NAME selects the program of `make faults` or `make bench`, and PART the parts of `make check-full`.
NAME :=
PART :=
# How many tests run at a time. Most of them wait, so this may be more than there are cores.
JOBS ?= 4
# KEEP=1 leaves the cluster of `make demo` up.
KEEP ?=
# LOCK=.ci/requirements.txt installs the versions that are listed there, by their hashes: as CI does.
LOCK ?=

# The programs of `make faults`, which tests/README.md describes. ARGS overrides their options.
faults.simulate := tests.faults.simulation.campaign.run --count 20 --jobs 2
faults.combine := tests.faults.simulation.combined.run --count 20 --jobs 2
faults.explore := tests.faults.explorer.run --jobs 2
faults.bugs := tests.faults.simulation.bugs.run
faults.mutants := tests.faults.mutants.run
faults.oracle := tests.faults.oracle.run
faults.torture := tests.faults.torture.run
faults.crash-images := tests.faults.crash.run
faults.fuzz := tests.faults.fuzz.run
faults.stalls := tests.faults.races.stalls
faults.races := tests.faults.races.races
faults.interrupts := tests.faults.races.interruptions
faults.interop := tests.e2e.interop.run
faults.wan := tests.faults.wan.run
faults.outages := tests.faults.outages.run
faults.guest := tests.platforms.guest.run
FAULTS := $(sort $(patsubst faults.%,%,$(filter faults.%,$(.VARIABLES))))

BENCHMARKS := $(sort $(patsubst benchmarks/%/__main__.py,%,$(wildcard benchmarks/*/__main__.py)) \
    $(patsubst benchmarks/bench_%.py,%,$(wildcard benchmarks/bench_*.py)))

# $(call require_name,CHOICES) stops unless NAME is one of them.
require_name = $(if $(filter $(1),$(NAME)),,$(error set NAME to one of: $(1)))

.DEFAULT_GOAL := help
.PHONY: help venv demo test test-slow lint format tables docs check check-full faults bench release clean

help:  ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: $(VENV)/.installed-dev  ## create .venv; the other targets do that when they need it

demo: $(VENV)/.installed-demo  ## start three servers, kill the leader and add a fourth
	KEEP=$(KEEP) $(RUN) -m examples.kv.tour $(ARGS)

test: $(VENV)/.installed-dev  ## run the quick tests; ARGS=PATH selects some
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal --quick $(ARGS)

test-slow: $(VENV)/.installed-dev  ## run the slow tests, except those of the full tier
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal -m "slow and not full" $(ARGS)

lint: $(VENV)/.installed-dev  ## check format, lint and types
	$(RUN) -m ruff format --check .
	$(RUN) -m ruff check .
	$(RUN) -m mypy --platform linux

format: $(VENV)/.installed-dev  ## format the sources and sort their imports
	$(RUN) -m ruff check --select I --fix .
	$(RUN) -m ruff format .

tables: $(VENV)/.installed-dev  ## regenerate the manual's tables of commands, variables, settings and metrics
	$(RUN) -m tests.manual.tables

docs: $(VENV)/.installed-dev  ## build the manual as a site, in build/site; a warning is an error
	$(RUN) -m sphinx --conf-dir docs/site --doctree-dir build/doctrees --fresh-env --fail-on-warning --quiet . build/site

check:  ## run what CI runs for each commit
	.ci/run

check-full:  ## run the further cases, seeds and environments, for hours; PART=NAME selects a part
	.ci/run --full $(PART)

faults: $(VENV)/.installed-dev  ## inject faults: NAME=simulate, explore, torture and others
	$(call require_name,$(FAULTS))
	$(RUN) -m $(faults.$(NAME)) $(ARGS)

bench: $(VENV)/.installed-dev  ## run a benchmark: NAME=web, apply, pauses and others
	$(call require_name,$(BENCHMARKS))
	$(RUN) -m benchmarks.$(if $(wildcard benchmarks/bench_$(NAME).py),bench_)$(NAME) $(ARGS)

release: $(VENV)/.created  ## build and check the wheel and the sdist, without publishing them
	PYTHON=$(abspath $(RUN)) .ci/release

clean:  ## delete .venv, caches and build output
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .ruff_cache .mypy_cache .coverage htmlcov
	find raft raftsqlite tests benchmarks examples -name __pycache__ -prune -exec rm -rf {} + \
	    2>/dev/null || true

# Each stamp stands for one finished installation. It is made anew only when the lists of what to
# install change: the installation is editable, so the sources need none. `demo` does
# without the linters, which are the larger half of the download.
$(VENV)/.created:
	@test -n "$(PYTHON)" || { echo "Python 3.15 or newer is needed: none found" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 15) or sys.exit( \
	    "Python 3.15 or newer is needed, this is %s; name another: make PYTHON=..." \
	    % sys.version.split()[0])'
	$(PYTHON) -m venv --clear $(VENV)
	$(if $(LOCK),$(PIP) --require-hashes --requirement $(LOCK))
	@touch $@

$(VENV)/.installed-demo: $(VENV)/.created setup.cfg pyproject.toml
	@echo "installing packages; this can take minutes"
	$(PIP) --editable '.[demo,bench]'
	@touch $@

# After the smaller set, so that two targets at once (`make -j`) do not install at the same time.
$(VENV)/.installed-dev: $(VENV)/.installed-demo
	$(PIP) --editable '.[test,lint,bench,docs]'
	@touch $@
