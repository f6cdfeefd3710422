# `make help` lists the targets. The virtual environment makes itself, in .venv, on first use.

# The newest Python here that can make virtual environments: each is faster than the one before.
PYTHON ?= $(shell for minor in 15 14 13 12 11; do found=$$(command -v python3.$$minor) && \
    $$found -c 'import ensurepip' 2>/dev/null && echo $$found && break; done)
VENV := .venv
RUN := $(VENV)/bin/python
PIP := $(RUN) -m pip install --quiet --disable-pip-version-check

# Python keeps its byte code, whatever the environment says: the tests start it many hundred times.
export PYTHONDONTWRITEBYTECODE :=

# ARGS goes to the program behind the target: `make test ARGS="tests/unit -k config"`.
ARGS ?=
MINUTES ?= 4
# How many tests run at a time. Most of them wait, so this may be more than there are cores.
JOBS ?= 4
INPUTS ?= 100000
COUNT ?= 1000
# How many seeds `make simulate` and `make combine` run.
SEEDS ?= 300
# KEEP=1 leaves the cluster of `make demo` up.
KEEP ?=

# LOCK=.ci/requirements.txt installs the versions that are listed there, by their hashes: as CI does.
LOCK ?=

# IMAGES=n is how many different states of the disk `make crash-images` tries.
IMAGES ?= 20000

# Most of their tests wait: `make --jobs=4 suites` runs them side by side, in two minutes.
SUITES := suite-of-django suite-of-limits suite-of-cachelib

.DEFAULT_GOAL := help
.PHONY: $(SUITES) suite-of-django-6
.PHONY: help venv test test-slow test-newest test-free-threaded coverage simulate combine bugs mutants oracle sqlite-oracle torture fuzz stalls races interrupts interop wan outages guest crash-images windows macos installed released suites lint format demo bench bench-quick bench-web bench-web-distant bench-pauses bench-tasks bench-deployments bench-stores bench-parts tables docs release clean

##@ Development

help:  ## list the targets
	@awk -F ':.*## ' '/^##@ / { printf "%s%s:\n", gap, substr($$0, 5); gap = "\n" } \
	    /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: $(VENV)/.installed-dev  ## make .venv with everything, as `test` and `lint` do by themselves

demo: $(VENV)/.installed-demo  ## tour of a three-process cluster that loses its leader
	KEEP=$(KEEP) $(RUN) -m examples.kv.tour $(ARGS)

test: $(VENV)/.installed-dev  ## run the quick tests, JOBS at a time
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal --quick $(TEST_FLAGS) $(ARGS)

test-slow: $(VENV)/.installed-dev  ## run the slow tests, which `test` leaves out
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal -m slow $(ARGS)

coverage: $(VENV)/.installed-dev  ## run the tests and report what none of them runs, with bounds
	$(RUN) -m coverage run -m pytest $(ARGS)
	$(RUN) -m coverage report
	$(RUN) -m tests.coverage_bounds

lint: $(VENV)/.installed-dev  ## check format, lint and types
	$(RUN) -m ruff format --check .
	$(RUN) -m ruff check .
	$(RUN) -m mypy --platform linux
	$(RUN) -m mypy --platform darwin --cache-dir .mypy_cache/darwin raft raftsqlite

format: $(VENV)/.installed-dev  ## format the sources and sort their imports
	$(RUN) -m ruff check --select I --fix .
	$(RUN) -m ruff format .

tables: $(VENV)/.installed-dev  ## regenerate the manual's tables of commands, variables, settings and metrics
	$(RUN) -m tests.manual.tables

docs: $(VENV)/.installed-dev  ## build the manual as a site, in build/site; a warning is an error
	$(RUN) -m sphinx --conf-dir docs/site --doctree-dir build/doctrees --fresh-env --fail-on-warning --quiet . build/site

clean:  ## remove all that these targets have made, .venv included
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .ruff_cache .mypy_cache .coverage htmlcov
	find raft raftsqlite tests benchmarks examples -name __pycache__ -prune -exec rm -rf {} + \
	    2>/dev/null || true

##@ Fault injection

simulate: $(VENV)/.installed-dev  ## run SEEDS seeds of simulated clusters, and print their figures
	$(RUN) -m raft.testing.simulation --count $(SEEDS) --jobs 2 --strict $(ARGS)

combine: $(VENV)/.installed-dev  ## the same with several topics in each seed, and deployments amid faults
	$(RUN) -m tests.faults.simulation.combined.run --count $(SEEDS) --jobs 2 $(ARGS)

bugs: $(VENV)/.installed-dev  ## put known bugs in, one by one: does its test catch each?
	$(RUN) -m tests.faults.simulation.bugs.run $(ARGS)

mutants: $(VENV)/.installed-dev  ## break the deciding rules one by one: do the tests notice?
	$(RUN) -m tests.faults.mutants.run $(ARGS)

oracle: $(VENV)/.installed-dev  ## compare random durable functions, replayed at every step, with plain Python
	$(RUN) -m tests.faults.oracle.run $(ARGS)

sqlite-oracle: $(VENV)/.installed-dev  ## compare SQLiteFSM with plain SQLite, on a current version (needs micromamba)
	PYTHON=$(RUN) .ci/sqlite-oracle --numprocesses $(JOBS) --dist worksteal $(ARGS)

torture: $(VENV)/.installed-dev  ## real processes under faults for MINUTES; what clients saw is checked
	$(RUN) -m tests.faults.torture.run --minutes $(MINUTES) $(ARGS)

crash-images: $(VENV)/.installed-dev  ## lose power at every point of what the stores write (needs strace)
	$(RUN) -m tests.faults.crash.run --images $(IMAGES) $(ARGS)

fuzz: $(VENV)/.installed-dev  ## hostile input for every listener, INPUTS of it for each protocol
	$(RUN) -m tests.faults.fuzz.run --inputs $(INPUTS) $(ARGS)

stalls: $(VENV)/.installed-dev  ## inject interpreter stalls for MINUTES, and check that they cause no election
	$(RUN) -m tests.faults.races.stalls --minutes $(MINUTES)

races: $(VENV)/.installed-dev  ## COUNT times starts, transfers and shutdowns against every call
	$(RUN) -m tests.faults.races.races --count $(COUNT) $(ARGS)

interrupts: $(VENV)/.installed-dev  ## have signal handlers raise and call at each point of every call
	$(RUN) -m tests.faults.races.interruptions $(ARGS)

wan: $(VENV)/.installed-dev  ## slow and long networks, made up on this machine (needs root)
	timeout 3600 $(RUN) -m tests.faults.wan.run $(ARGS)

outages: $(VENV)/.installed-dev  ## vanishing hosts and DNS outages: how long do clients pause? (needs root)
	timeout 3600 $(RUN) -m tests.faults.outages.run $(ARGS)

##@ Compatibility and releases

test-newest:  ## run the quick and medium tests on the newest Python and packages; our deprecation warnings fail
	.ci/newest --numprocesses $(JOBS) --dist worksteal $(ARGS)

test-free-threaded:  ## run the mixed load and the tests of threads on Python without the GIL
	.ci/free-threaded $(ARGS)

interop: $(VENV)/.installed-dev  ## clusters of Go and Python servers, with hashicorp/raft (needs Go)
	$(RUN) -m tests.e2e.interop.run $(ARGS)

guest: $(VENV)/.installed-dev  ## run the manual's units and the compose file in a virtual machine (needs root)
	$(RUN) -m tests.platforms.guest.run $(ARGS)

windows: $(VENV)/.created  ## check under Wine what a developer does on Windows (needs root, mmdebstrap and micromamba)
	PYTHON=$(abspath $(RUN)) .ci/windows $(ARGS)

macos: $(VENV)/.installed-dev  ## run the quick and medium tests, and what a developer does, under a model of macOS
	$(RUN) -m tests.platforms.macos.run $(MAKE) test TEST_FLAGS=--medium
	$(RUN) -m tests.platforms.macos.run $(RUN) -m pytest tests/platforms/development

installed: $(VENV)/.created  ## install as the example image does, and test the oldest dependencies
	PYTHON=$(abspath $(RUN)) .ci/installed $(if $(RAFT_TEST_FULL),,--quick) $(ARGS)

released: $(VENV)/.installed-dev  ## hold data, programs and API to what earlier commits promised
	$(RUN) -m tests.released.check $(ARGS)

# The tests of `limits` need five commands within 0.2 s of real time, so they run last and alone.
suites: $(filter-out suite-of-limits,$(SUITES)) suite-of-django-6  ## run the tests that Django and others have for every cache
	$(RUN) -m tests.integration.contrib.suites limits

$(SUITES): suite-of-%: $(VENV)/.installed-dev
	$(RUN) -m tests.integration.contrib.suites $*

# In an environment of its own, as it needs a newer Python than we do.
suite-of-django-6: $(VENV)/.installed-dev
	$(RUN) -m tests.integration.contrib.newer_django $(VENV)/newer

release: $(VENV)/.created  ## build and check what goes to a package index, in dist; it publishes nothing
	PYTHON=$(abspath $(RUN)) .ci/release

##@ Benchmarks

bench: $(VENV)/.installed-demo  ## measure apply() on three durable processes
	$(RUN) -m benchmarks.bench_apply $(ARGS)

bench-quick: $(VENV)/.installed-demo  ## see in two minutes whether anything has become slower (needs Go)
	$(RUN) -m benchmarks.bench_quick $(ARGS)

bench-web: $(VENV)/.installed-demo  ## compare a web worker's reads and writes with etcd, Postgres and Redis
	$(RUN) -m benchmarks.web $(ARGS)

bench-web-distant: $(VENV)/.installed-demo  ## the same loads with one follower 10 ms away; compare with ARGS="--checkout DIR"
	$(RUN) -m benchmarks.web --distant-follower 10 $(ARGS)

bench-pauses: $(VENV)/.installed-demo  ## compare a client's longest pause with etcd's, when a server fails
	$(RUN) -m benchmarks.pauses $(ARGS)

bench-tasks: $(VENV)/.installed-demo  ## compare durable functions with Celery, DBOS, Procrastinate and Temporal
	$(RUN) -m benchmarks.tasks $(ARGS)

bench-deployments: $(VENV)/.installed-demo  ## count failed requests and measure the pause in rolling deployments
	$(RUN) -m benchmarks.deployments $(ARGS)

bench-stores: $(VENV)/.installed-demo  ## measure single operations of the stores
	$(RUN) -m benchmarks.bench_stores $(ARGS)

bench-parts: $(VENV)/.installed-dev  ## measure the steps that every command takes
	$(RUN) -m pytest benchmarks/test_parts.py $(ARGS)

# Each stamp stands for one finished installation. It is made anew only when the lists of what to
# install change: the installation is editable, so the sources need none. `demo` and `bench` do
# without the linters, which are the larger half of the download.
$(VENV)/.created:
	@test -n "$(PYTHON)" || { echo "Python 3.11 or newer is needed: none found" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.version_info >= (3, 11) or sys.exit( \
	    "Python 3.11 or newer is needed, this is %s; name another: make PYTHON=..." \
	    % sys.version.split()[0])'
	$(PYTHON) -m venv --clear $(VENV)
	$(if $(LOCK),$(PIP) --require-hashes --requirement $(LOCK))
	@touch $@

$(VENV)/.installed-demo: $(VENV)/.created setup.cfg pyproject.toml
	$(PIP) --editable '.[demo,bench]'
	@touch $@

# After the smaller set, so that two targets at once (`make -j`) do not install at the same time.
$(VENV)/.installed-dev: $(VENV)/.installed-demo
	$(PIP) --editable '.[test,lint,bench,docs]'
	@touch $@
