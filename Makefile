# Needs Python 3.11 or later (with venv) and make; everything else is installed into .venv, in the versions of requirements/.
# PYTHON names the interpreter that makes the environment. VENV keeps a second environment apart from the first:
#     make test PYTHON=python3.15 VENV=.venv-3.15

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
RUNTIME := $(VENV)/.runtime
INSTALLED := $(VENV)/.installed
DOCS_VENV := .venv-docs
# Shells export such names for other purposes, so only make's command line sets them.
ARGS :=
TESTS :=
PORT :=

# Tools keep their caches inside .venv, so that no target but fix, record and lock changes a file of the worktree.
CACHE := $(abspath $(VENV))/cache
export RUFF_CACHE_DIR := $(CACHE)/ruff
export MYPY_CACHE_DIR := $(CACHE)/mypy
export HYPOTHESIS_STORAGE_DIRECTORY := $(CACHE)/hypothesis
export PYTHONPYCACHEPREFIX := $(CACHE)/pycache
# Settings that the caller's shell has for other projects. They act before tests/support/environment.py can remove them.
unexport $(filter-out PYTHON PYTHONPYCACHEPREFIX,$(filter PYTHON% PYTEST_%,$(.VARIABLES)))
unexport PIP_TARGET PIP_PREFIX PIP_CONSTRAINT UV_CONSTRAINT UV_OVERRIDE UV_SYSTEM_PYTHON CDPATH
PYTEST_OPTIONS := -o cache_dir=$(VENV)/cache/pytest
PYTEST := $(BIN)/pytest $(PYTEST_OPTIONS)

# pip of the interpreter, where it has one: installing another one into .venv takes longer than all the rest. Without
# the prefix it need not be compiled again.
PIP = PYTHONPYCACHEPREFIX= PIP_USER=0 $$(test -x $(BIN)/pip && echo $(BIN)/pip || echo $(PYTHON) -m pip)
# uv does not read pip's settings: it is told which package index pip uses here.
PIP_INDEX = $(PIP) config list | sed -n "s/^[a-z:]*\.index-url='\(.*\)'/\1/p" | head -n 1
UV = UV_DEFAULT_INDEX="$${UV_DEFAULT_INDEX:-$$($(PIP_INDEX))}" $(BIN)/uv
INSTALL = $(UV) pip install --quiet --python $(BIN)/python
COMPILE = $(UV) pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-annotate --no-header --upgrade

.PHONY: help links pyright-stubs .venv run run-regions demo example screenshots docs test-docs test test-slow test-tools test-rest test-interpreter test-repeats test-repeats-simulation test-repeats-cluster test-repeats-protocols test-repeats-releases test-repeats-python upgrade-test secure-test test-newest sim mutants agreement differential lint verify fix manifests record lock bench jepsen clean

help:  ## list the targets
	@awk -F ':.*## ' '/^[a-z.-]+:.*## / { printf "make %-24s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

.venv: $(INSTALLED)  ## the virtual environment, rebuilt when pyproject.toml or requirements/ change

links:  ## restore the symbolic links in artemis/, if the checkout has none
	@$(PYTHON) tools/links.py

# If the environment is activated, PYTHON would be its own interpreter, which the rebuild deletes.
$(RUNTIME) $(INSTALLED): export PATH := $(subst $(abspath $(BIN)):,,$(PATH))
$(RUNTIME): pyproject.toml requirements/run.txt | links
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "artemis needs Python 3.11 or later: " + sys.version)'
	$(PYTHON) -m venv --clear $$($(PYTHON) -c 'import pip' 2>/dev/null && echo --without-pip) $(VENV)
	$(PIP) --python $(BIN)/python install --quiet --disable-pip-version-check "$$(grep -o '^uv==[^ ]*' requirements/dev.txt)"
	@$(INSTALL) --requirement requirements/run.txt --build-constraint requirements/dev.txt --editable .
	@$(BIN)/artemis-node --version >/dev/null  # compiles it once, and not three nodes at a time
	@touch $@

pyright-stubs: $(RUNTIME)
	@$(BIN)/python -m tools.pyright_stubs

$(INSTALLED): $(RUNTIME) requirements/dev.txt | pyright-stubs
	@$(INSTALL) --requirement requirements/dev.txt
	@# schemathesis installs rich, with which httpx imports its own command: 40 ms in each process that a test starts.
	@echo 'import sys; sys.modules["httpx._main"] = None' >"$$(echo $(VENV)/lib/python*/site-packages)/no_httpx_command.pth"
	@touch $@

run: $(RUNTIME)  ## a three-node cluster on loopback in the foreground, data under .artemis/; other ports with PORT=6081
	@exec $(BIN)/python -m tools.run $(PORT)

run-regions: $(RUNTIME)  ## two linked regions, eu and us, of three nodes each; data under .artemis/
	@exec $(BIN)/python -m tools.run_regions

demo: $(RUNTIME)  ## an automatic demonstration of leader failover, on its own ports
	@exec $(BIN)/python -m tools.demo

example: $(INSTALLED)  ## three nodes and the shop in examples/: Django, FastAPI and Celery
	@exec $(BIN)/python -m tools.example

screenshots: $(INSTALLED)  ## pictures of the console in docs/images/, with the Chromium of this machine
	@$(BIN)/python -m tools.screenshots

$(DOCS_VENV)/.installed: $(RUNTIME) requirements/docs.txt tools/manual/package-lock.json
	@command -v npm >/dev/null || { echo "make docs needs npm, to install Mermaid for the diagrams" >&2; exit 1; }
	@$(UV) venv --quiet --clear --python $(BIN)/python $(DOCS_VENV)
	@$(UV) pip install --quiet --python $(DOCS_VENV) --requirement requirements/docs.txt
	@cp $(addprefix tools/manual/,.npmrc package.json package-lock.json) $(DOCS_VENV)
	@cd $(DOCS_VENV) && npm ci --prefer-offline --loglevel=error
	@touch $@

docs: $(DOCS_VENV)/.installed  ## the committed pages as a searchable site in site/, which works offline (needs npm)
	@$(DOCS_VENV)/bin/python -m tools.manual $(DOCS_VENV)/node_modules/@mermaid-js/tiny

test-docs: docs $(INSTALLED)  ## make docs, and check the site in the Chromium of this machine
	$(PYTEST) -n 2 tests/manual/check_*.py $(ARGS)

test: $(INSTALLED)  ## quick tests of every feature, in parallel; choose with ARGS="-k name"
	$(PYTEST) --tier=quick $(TESTS) $(ARGS)

test-slow: $(INSTALLED)  ## the product's other tests: more seeds and examples, real faults, third-party programs, installations, earlier releases
	$(PYTEST) --tier=slow $(ARGS)

test-tools: $(INSTALLED)  ## tests of the testing tools: planted bugs, checkers, harness
	$(PYTEST) --tier=tools $(ARGS)

test-rest: $(INSTALLED)  ## test-slow and test-tools in one run, which is faster than one after the other
	$(PYTEST) --tier=rest $(ARGS)

# The client, real processes, and the code that is closest to asyncio, ssl, the garbage collector and the recursion limit.
INTERPRETER_TESTS := tests/cluster tests/unit/client tests/unit/consensus $(addprefix tests/unit/api/,http server node/workers) \
	tests/contract/golden $(addprefix tests/contract/common/,test_bounded_work.py test_http_reading.py test_http_transport.py) \
	$(addprefix tests/unit/project/,test_extras.py test_python_versions.py)

test-interpreter:  ## the part of make test that depends most on the version of Python
	$(MAKE) test TESTS="$(INTERPRETER_TESTS)"

test-repeats:  ## before a release: all that CI leaves out, which is the five targets below
	$(MAKE) --keep-going --jobs=1 $(addprefix test-repeats-,simulation cluster protocols releases python)

REPEATS_SIMULATION := tests/simulation tests/property tests/unit/artemis tests/unit/consensus
# The folders of tests/cluster, except those that test-repeats-protocols runs.
REPEATS_CLUSTER := $(filter-out $(patsubst %,tests/cluster/%/,containers deploying real_size shared windows xds), \
	$(sort $(dir $(wildcard tests/cluster/*/test_*.py))))
REPEATS_RELEASES := tests/releases

test-repeats-simulation: $(INSTALLED)  ## further seeds and planted bugs for consensus and the state machine
	$(PYTEST) --tier=repeats $(REPEATS_SIMULATION) $(ARGS)

test-repeats-cluster: $(INSTALLED)  ## further scenarios on real nodes, and the tests of the benchmarks
	$(PYTEST) --tier=repeats $(REPEATS_CLUSTER) $(ARGS)

# All folders that the other targets do not name, so that a new one cannot be left out.
test-repeats-protocols: $(INSTALLED)  ## further variants for the protocols, clients, commands and Kubernetes
	@$(PYTEST) --tier=repeats $(addprefix --ignore=,$(wildcard $(REPEATS_SIMULATION) $(REPEATS_CLUSTER) $(REPEATS_RELEASES))) $(ARGS)

test-repeats-releases: $(INSTALLED)  ## the older releases themselves, the corpus on the previous one, and the lowest dependencies
	$(PYTEST) --tier=repeats $(REPEATS_RELEASES) $(ARGS)

test-repeats-python:  ## all of make test on the newest Python
	$(MAKE) test PYTHON=python3.15 VENV=.venv-3.15

upgrade-test: $(INSTALLED)  ## rolling upgrades from the previous release (tools/releases.txt), and a rollback, under load
	@$(BIN)/python -m tools.upgrade
	$(PYTEST) -n 0 tests/releases/check_round_trip.py

secure-test: $(INSTALLED)  ## an open cluster gets TLS and tokens, and then new certificates, under load
	@$(BIN)/python -m tools.secure $(ARGS)

test-newest: $(INSTALLED)  ## make test and test-slow with the newest versions that pyproject.toml allows, in .venv-newest
	@$(UV) venv --quiet --clear --python $(BIN)/python .venv-newest
	@$(UV) pip install --quiet --upgrade --python .venv-newest --editable '.[dev]'
	.venv-newest/bin/pytest $(PYTEST_OPTIONS) -n auto -m "not tools" $(ARGS)

sim: $(INSTALLED)  ## fresh simulated runs on all cores for SECONDS (600), a sweep of crash points, and their coverage
	$(BIN)/python -m tests.simulation.harness.soak --seconds $(or $(SECONDS),600) $(ARGS)

mutants: $(INSTALLED)  ## check that tests detect every planted bug; one of them with ARGS="--only NAME"
	$(BIN)/python -m tests.simulation.mutants $(ARGS)

agreement: $(INSTALLED)  ## every view of two linked clusters against the traffic rules; ARGS="--seconds 1200"
	$(BIN)/python -m tests.agreement $(ARGS)

differential: $(INSTALLED)  ## the same generated calls to Artemis and a real server; ARGS="consul --seconds 1200", "eureka"
	$(BIN)/python -m tests.differential $(ARGS)

lint: $(INSTALLED)  ## style, format, types and declared dependencies; changes nothing
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	@# The plain client, then the extras kubernetes, cli, server with xds, and dev. Packages of "dev groups" must not be imported.
	@# DEP002 reports unused packages, so it applies only where all their users are scanned. deptry does not follow
	@# imports between our own modules: tests/unit/project/test_extras.py does, also for the extra testing.
	$(BIN)/deptry artemis client --extend-exclude 'client/(testing|pytest_plugin|requests|aiohttp)' --optional-dependencies-dev-groups server,xds,cli,testing,kubernetes,requests,aiohttp,dev
	$(BIN)/deptry api/programs/kubernetes api/programs/mirror --optional-dependencies-dev-groups server,xds,cli,testing,requests,aiohttp,dev --ignore DEP002
	$(BIN)/deptry api/programs/cli api/programs/bridge api/programs/mirror --extend-exclude 'api/programs/cli/(authority|convert/java)' --optional-dependencies-dev-groups server,xds,testing,kubernetes,requests,aiohttp,dev --per-rule-ignores 'DEP002=httpcore|sniffio|orjson'
	$(BIN)/deptry artemis consensus api client --extend-exclude 'api/programs/kubernetes|client/pytest_plugin' --optional-dependencies-dev-groups cli,testing,kubernetes,dev
	$(BIN)/deptry tests tools benchmarks jepsen-lite --ignore DEP002
	$(BIN)/mypy

verify: lint test test-docs test-rest  ## all that CI checks, except upgrade-test and the newest Python

fix: $(INSTALLED)  ## fix format and import order, and regenerate the blocking client's methods and the generated parts of docs/
	$(BIN)/python -m tools.blocking_methods
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/python -m tools.reference --write

manifests: $(INSTALLED)  ## generate configs/kubernetes from the Helm chart (needs helm)
	$(BIN)/python -m tools.manifests

record: $(INSTALLED)  ## run each release that has no recording in tests/releases/recorded/, and store its data there
	$(BIN)/python -m tests.releases.recipes

lock: $(INSTALLED)  ## update requirements/ with the newest versions that pyproject.toml allows
	@$(COMPILE) --extra dev --output-file requirements/dev.txt pyproject.toml
	@$(COMPILE) --extra server --extra kubernetes --extra xds --constraint requirements/dev.txt --output-file requirements/run.txt pyproject.toml
	@$(COMPILE) --constraint requirements/dev.txt --output-file requirements/docs.txt requirements/docs.in

bench: $(INSTALLED)  ## compare with etcd and Consul, where they are installed (needs wrk); ARGS="NAME …" measures something else
	$(BIN)/python -m benchmarks $(or $(ARGS),peers)

jepsen: $(INSTALLED)  ## real processes and faults, checked; ARGS="run --time 300", "leases", "watch", "regions", "powercut"
	PYTHONPATH=jepsen-lite $(BIN)/python -m jepsen_lite $(or $(ARGS),run)

clean:  ## delete the environment and every cache; keeps .artemis/ (data)
	rm -rf .venv .venv-* build dist site .mypy_cache .pytest_cache .ruff_cache .hypothesis
