# make demo           Create a lab and bootstrap a five-node cluster in it.
# make test           Run lint, the unit and contract tests, and one cluster through every command. Run before pushing.
# make test-due MINUTES=50
#                     Run the most overdue long tests that fit in that time, on a clean copy of HEAD, and record their
#                     passes in tests/passed.json. UNITS="a b" selects tests, and LIST=1 lists what is overdue.
# make test-long      Run all long tests on the working tree. This takes hours and records nothing.
# make conformance    Run the Kubernetes conformance and NetworkPolicy tests in the demo lab; writes docs/conformance.md.
# make certification  Run the conformance suite one spec at a time, which takes hours.
# make bench          Run the benchmarks for docs/benchmarks.md. To run only some, see `python -m bench --help`.
# make bench AGAINST=COMMIT
#                     Compare the everyday commands with an earlier commit. SAVE=FILE also saves the results as JSON.
# make versions       List upstream versions that are newer than those in cpkit/versions.yml. Needs Go.
# make pictures       Redraw docs/health.svg.
# make generate       Regenerate role defaults, argument specs, the example inventory, and the pages in docs/reference.
# make docs           Build the documentation site in dist/site.
# make clean          Delete the labs and everything that make built.

# Use the first Python that runs and is new enough. A version manager's shim on PATH may point to a missing interpreter.
PYTHON ?= $(shell for python in python3.13 python3.12 python3.11 python3; do \
	$$python -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$python && break; done)
VENV := .venv
BIN := $(VENV)/bin
LAB := lab
export PATH := $(CURDIR)/$(BIN):$(PATH)
# If this is set, Python recompiles cpkit on every run.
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

# Fetch the default version, and the newest one for the upgrade tests.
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

# These tests mostly wait, so they run in parallel. Lab tests get the machine to themselves.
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

# grpcio-tools 1.62 is the last version whose stubs support protobuf 4.25 and newer. It needs Python older than 3.13.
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
	$(BIN)/python -m bench $(if $(AGAINST),--against $(AGAINST)) $(if $(SAVE),--save $(SAVE))

clean:
	-[ ! -x $(BIN)/cpkit ] || $(BIN)/cpkit lab down --all --yes
	rm -rf $(VENV) dist .mypy_cache .ruff_cache .pytest_cache
