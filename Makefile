# `make help` lists the targets. The virtual environment makes itself, in .venv, on first use.

PYTHON ?= $(shell command -v python3.15 || command -v python3)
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
# The share of single faults that `make explore` tries, or of the bugs of `make bugs`.
PART ?= 1/1
# How many pairs of faults `make explore` adds to each story.
PAIRS ?= 30
# KEEP=1 leaves the cluster of `make demo` up.
KEEP ?=

# LOCK=.ci/requirements.txt installs the versions that are listed there, by their hashes: as CI does.
LOCK ?=

# IMAGES=n is how many different states of the disk `make crash-images` tries.
IMAGES ?= 20000

# Most of their tests wait: `make --jobs=4 suites` runs them side by side, in two minutes.
SUITES := suite-of-django suite-of-django-tasks suite-of-limits suite-of-cachelib

.DEFAULT_GOAL := help
.PHONY: $(SUITES)
.PHONY: help venv test test-slow test-newest test-free-threaded coverage simulate combine explore bugs mutants oracle sqlite-oracle torture fuzz stalls races interrupts interop wan outages guest crash-images windows macos installed released suites lint format demo bench bench-quick bench-web bench-web-distant bench-watch bench-pauses bench-overload bench-fleet bench-tasks bench-deployments bench-stores bench-parts tables docs release clean

##@ Everyday work

demo: $(VENV)/.installed-demo  ## start three servers, kill the leader and add a fourth
	KEEP=$(KEEP) $(RUN) -m examples.kv.tour $(ARGS)

test: $(VENV)/.installed-dev  ## run the quick tests; ARGS=PATH selects some
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal --quick $(TEST_FLAGS) $(ARGS)

test-slow: $(VENV)/.installed-dev  ## run the slow tests, which `test` leaves out
	$(RUN) -m pytest --numprocesses $(JOBS) --dist worksteal -m slow $(ARGS)

lint: $(VENV)/.installed-dev  ## check format, lint and types
	$(RUN) -m ruff format --check .
	$(RUN) -m ruff check .
	$(RUN) -m mypy --platform linux
	$(RUN) -m mypy --platform darwin --cache-dir .mypy_cache/darwin raft raftsqlite

format: $(VENV)/.installed-dev  ## format the sources and sort their imports
	$(RUN) -m ruff check --select I --fix .
	$(RUN) -m ruff format .

##@ Documentation and housekeeping

tables: $(VENV)/.installed-dev  ## regenerate the manual's tables of commands, variables, settings and metrics
	$(RUN) -m tests.manual.tables

docs: $(VENV)/.installed-dev  ## build the manual as a site, in build/site; a warning is an error
	$(RUN) -m sphinx --conf-dir docs/site --doctree-dir build/doctrees --fresh-env --fail-on-warning --quiet . build/site

coverage: $(VENV)/.installed-dev  ## measure test coverage, and fail if it is too low
	$(RUN) -m coverage run -m pytest $(ARGS)
	$(RUN) -m coverage report
	$(RUN) -m tests.coverage_bounds

help:  ## list the targets
	@awk -F ':.*## ' '/^##@ / { printf "%s%s:\n", gap, substr($$0, 5); gap = "\n" } \
	    /^[a-z-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: $(VENV)/.installed-dev  ## create .venv; the other targets do that when they need it

clean:  ## delete .venv, caches and build output
	rm -rf $(VENV) build dist *.egg-info .pytest_cache .ruff_cache .mypy_cache .coverage htmlcov
	find raft raftsqlite tests benchmarks examples -name __pycache__ -prune -exec rm -rf {} + \
	    2>/dev/null || true

##@ Fault injection

simulate: $(VENV)/.installed-dev  ## test simulated clusters under random faults (SEEDS=300)
	$(RUN) -m tests.faults.simulation.campaign.run --count $(SEEDS) --jobs 2 --strict $(ARGS)

combine: $(VENV)/.installed-dev  ## simulate several kinds of faults together, also during deployments
	$(RUN) -m tests.faults.simulation.combined.run --count $(SEEDS) --jobs 2 $(ARGS)

explore: $(VENV)/.installed-dev  ## interrupt short stories at each message and disk write; PART=1/30 runs a sample
	$(RUN) -m tests.faults.explorer.run --part $(PART) --pairs $(PAIRS) --jobs 2 $(ARGS)

bugs: $(VENV)/.installed-dev  ## inject known bugs, and check that the tests catch each
	$(RUN) -m tests.faults.simulation.bugs.run --part $(PART) $(ARGS)

mutants: $(VENV)/.installed-dev  ## run mutation tests on the consensus code
	$(RUN) -m tests.faults.mutants.run $(ARGS)

oracle: $(VENV)/.installed-dev  ## compare random durable functions, replayed at every step, with plain Python
	$(RUN) -m tests.faults.oracle.run $(ARGS)

sqlite-oracle: $(VENV)/.installed-dev  ## compare SQLiteFSM with plain SQLite, on other versions (needs micromamba)
	PYTHON=$(RUN) .ci/sqlite-oracle --numprocesses $(JOBS) --dist worksteal $(ARGS)

torture: $(VENV)/.installed-dev  ## check that real processes stay linearizable under faults (MINUTES=4)
	$(RUN) -m tests.faults.torture.run --minutes $(MINUTES) $(ARGS)

crash-images: $(VENV)/.installed-dev  ## check that the stores survive simulated power cuts (needs strace)
	$(RUN) -m tests.faults.crash.run --images $(IMAGES) $(ARGS)

fuzz: $(VENV)/.installed-dev  ## send malformed messages to a node (INPUTS=100000)
	$(RUN) -m tests.faults.fuzz.run --inputs $(INPUTS) $(ARGS)

stalls: $(VENV)/.installed-dev  ## inject interpreter stalls for MINUTES, and check that they cause no election
	$(RUN) -m tests.faults.races.stalls --minutes $(MINUTES)

races: $(VENV)/.installed-dev  ## race API calls against starts, transfers and shutdowns (COUNT=1000)
	$(RUN) -m tests.faults.races.races --count $(COUNT) $(ARGS)

interrupts: $(VENV)/.installed-dev  ## interrupt API calls with signal handlers
	$(RUN) -m tests.faults.races.interruptions $(ARGS)

wan: $(VENV)/.installed-dev  ## test on emulated slow and distant networks (needs root)
	timeout 3600 $(RUN) -m tests.faults.wan.run $(ARGS)

outages: $(VENV)/.installed-dev  ## measure client pauses during host and DNS outages (needs root)
	timeout 3600 $(RUN) -m tests.faults.outages.run $(ARGS)

##@ Compatibility and releases

test-newest: $(VENV)/.created  ## run the quick and medium tests with the newest packages; our deprecation warnings fail
	PYTHON=$(abspath $(RUN)) .ci/newest --numprocesses $(JOBS) --dist worksteal $(ARGS)

test-free-threaded:  ## run the mixed load and the tests of threads on Python without the GIL
	.ci/free-threaded $(ARGS)

interop: $(VENV)/.installed-dev  ## test mixed clusters with hashicorp/raft (needs Go)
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

released: $(VENV)/.installed-dev  ## check compatibility with the data and programs of earlier versions
	$(RUN) -m tests.released.check $(ARGS)

# The tests of `limits` need five commands within 0.2 s of real time, so they run last and alone.
suites: $(filter-out suite-of-limits,$(SUITES))  ## run the cache test suites of Django, cachelib and limits
	$(RUN) -m tests.integration.contrib.suites limits

$(SUITES): suite-of-%: $(VENV)/.installed-dev
	$(RUN) -m tests.integration.contrib.suites $*

release: $(VENV)/.created  ## build and check the wheel and the sdist, without publishing them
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

bench-watch: $(VENV)/.installed-demo  ## compare the delay of a watch with etcd's, and measure what watchers cost
	$(RUN) -m benchmarks.watch $(ARGS)

bench-pauses: $(VENV)/.installed-demo  ## compare a client's longest pause with etcd's, when a server fails
	$(RUN) -m benchmarks.pauses $(ARGS)

bench-overload: $(VENV)/.installed-demo  ## offer three servers more than their capacity; compare with ARGS="--checkout DIR"
	$(RUN) -m benchmarks.overload $(ARGS)

bench-fleet: $(VENV)/.installed-dev  ## count the leader's messages with 3, 50 and 100 simulated servers
	$(RUN) -m benchmarks.fleet $(ARGS)

bench-tasks: $(VENV)/.installed-demo  ## compare durable functions with Celery, DBOS, Procrastinate and Temporal
	$(RUN) -m benchmarks.tasks $(ARGS)

bench-deployments: $(VENV)/.installed-demo  ## count failed requests and measure the pause in rolling deployments
	$(RUN) -m benchmarks.deployments $(ARGS)

bench-stores: $(VENV)/.installed-demo  ## measure single operations of the stores
	$(RUN) -m benchmarks.bench_stores $(ARGS)

bench-parts: $(VENV)/.installed-dev  ## run microbenchmarks of the write path
	$(RUN) -m pytest benchmarks/test_parts.py $(ARGS)

# Each stamp stands for one finished installation. It is made anew only when the lists of what to
# install change: the installation is editable, so the sources need none. `demo` and `bench` do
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
