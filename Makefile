# make demo   a lab with a running cluster of five Nodes, from nothing
# make test   what is checked before anything lands: lint, unit, contract, and one cluster taken through every command
# make test-due MINUTES=50   the long test units that passed longest ago and fit in that time, on a clean copy of HEAD;
#                            records their passes in tests/passed.json. UNITS="a b" runs those, LIST=1 shows what is overdue
# make test-long   all long units at once, on the working tree; takes hours and records nothing
# make conformance   Kubernetes' own conformance suite and its tests of NetworkPolicy, against the lab of make demo;
#                    writes docs/conformance.md. make certification: one spec at a time, for hours
# make bench  what docs/benchmarks.md shows; `python -m bench --help` has parts of it
# make versions   which versions are newer than those in cpkit/versions.yml; needs Go
# make pictures   draws docs/health.svg again
# make generate   regenerate role defaults, argument specs, the example inventory, and the pages in docs/reference
# make docs   build the documentation site in dist/site
# make clean  take the labs down and remove what make built

# The first that runs and is new enough: a version manager's shim may be on PATH and name an interpreter that is not there.
PYTHON ?= $(shell for each in python3.13 python3.12 python3.11 python3; do \
	$$each -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$each && break; done)
VENV := .venv
BIN := $(VENV)/bin
LAB := lab
export PATH := $(CURDIR)/$(BIN):$(PATH)
# Where it is set, every call of cpkit compiles cpkit anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test lint unit contract molecule e2e conformance certification bench clean setup test-due test-long system artifacts upgrade-artifacts etcd-stubs versions pictures

setup: system $(VENV)/.installed

system:
	@sh scripts/system-packages

$(VENV)/.installed: pyproject.toml
	@[ -n "$(PYTHON)" ] || { echo "Python 3.11 or newer is needed; name it with PYTHON=..."; exit 1; }
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --upgrade 'pip>=25.1'
	$(BIN)/python -m pip install --quiet --editable '.[lab,operator,s3]' --group dev
	@touch $@

# The default version; the tests of upgrades need the newest as well.
artifacts: setup
	$(BIN)/cpkit artifacts fetch

upgrade-artifacts: artifacts
	$(BIN)/cpkit artifacts fetch --version $$($(BIN)/python -c \
		'from cpkit.versions import version_table; print([*version_table().minors][-1])')

demo: setup artifacts
	$(BIN)/cpkit lab up $(LAB)
	$(BIN)/cpkit bootstrap -i $(LAB) --yes
	$(BIN)/cpkit health -i $(LAB)
	$(BIN)/cpkit lab web $(LAB)

lint: $(VENV)/.installed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/yamllint --strict .
	ANSIBLE_CONFIG=playbooks/ansible.cfg $(BIN)/ansible-lint --offline

# Much of these is waiting, so they go side by side; a lab has the machine for itself.
SIDE_BY_SIDE := -n 2 --dist loadfile

unit: setup
	$(BIN)/pytest -n 2 --dist worksteal tests/unit

contract: setup artifacts
	$(BIN)/pytest $(SIDE_BY_SIDE) tests/contract

molecule: setup artifacts
	$(BIN)/pytest tests/molecule

e2e: setup upgrade-artifacts
	$(BIN)/pytest tests/e2e

test: lint upgrade-artifacts
	$(BIN)/pytest $(SIDE_BY_SIDE) tests/unit tests/contract
	$(BIN)/pytest -m 'not long' --durations=40 --durations-min=10 tests/e2e

test-due: $(VENV)/.installed
	@$(BIN)/python -m tests.due $(if $(LIST),--list) $(if $(MINUTES),--minutes $(MINUTES)) $(UNITS)

test-long: lint upgrade-artifacts
	$(BIN)/pytest -m long --durations=40 --durations-min=10 tests/molecule tests/e2e

conformance: demo
	$(BIN)/python -m tests.conformance $(LAB) --write
	$(BIN)/python -m tests.conformance $(LAB) --write --suite NetworkPolicy --at-once 3

certification: demo
	$(BIN)/python -m tests.conformance $(LAB) --write --at-once 1 --minutes 360 --keep dist/certification

# Stubs of 1.62 are the last that run with every protobuf from 4.25 on; it needs a Python before 3.13.
etcd-stubs:
	$(PYTHON) -m venv .venv/stubs
	.venv/stubs/bin/python -m pip install --quiet grpcio-tools==1.62.3 'setuptools<80'
	.venv/stubs/bin/python -m grpc_tools.protoc -I. --python_out=. cpkit/etcd/etcd.proto

versions: $(VENV)/.installed
	$(BIN)/python scripts/versions.py

pictures: $(VENV)/.installed
	$(BIN)/python -m scripts.pictures

.PHONY: generate docs

generate: $(VENV)/.installed
	$(BIN)/python -m scripts.variables
	$(BIN)/python -m scripts.reference

$(VENV)/.docs-installed: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --group docs
	@touch $@

docs: $(VENV)/.docs-installed
	rm -rf dist/site-source
	mkdir -p dist/site-source
	cp -R README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md docs dist/site-source
	$(BIN)/mkdocs build

bench: upgrade-artifacts
	$(BIN)/python -m bench

clean:
	-[ ! -x $(BIN)/cpkit ] || $(BIN)/cpkit lab down --all --yes
	rm -rf $(VENV) dist .mypy_cache .ruff_cache .pytest_cache
