# Every target works alone on a fresh machine with Linux and Python 3.15, and repeats without a rebuild. PYTHON= names that Python.
VENV   := .venv
BIN    := $(VENV)/bin
READY  := $(VENV)/.ready
DEMO   := .venv-demo
ENGINES := .venv-engines
FIND_PYTHON := sh tools/python.sh
MAKE_VENV := $(FIND_PYTHON) -m venv
PYTEST := $(BIN)/python -m pytest
# The tests share two workers. Those of `make test` often wait, so it takes more to fill two cores.
QUICK_WORKERS := $(or $(WORKERS),3)
SPEC_WORKERS := $(or $(WORKERS),5)
WORKERS ?= 2
# Tests start hundreds of processes; without cached bytecode each compiles the sources again.
unexport PYTHONDONTWRITEBYTECODE
# A user namespace takes root's rights away and needs no account; where there can be none, the words are run as they are.
# Under sudo these variables may name the folders of another user, which are then closed, and Helm refuses every command.
UNPRIVILEGED := env -u XDG_CONFIG_HOME -u XDG_CACHE_HOME -u XDG_DATA_HOME -u XDG_RUNTIME_DIR unshare --user --map-user=1000 --map-group=1000
AS_USER = $(shell [ "$$(id -u)" != 0 ] || ! $(UNPRIVILEGED) true 2>/dev/null || echo $(UNPRIVILEGED))
UNIT     := tests/unit tests/tenants tests/chart tests/suite tests/tooling tests/repository
SUITES   := $(UNIT) tests/emulator
SPEC     := spec_tests
PARALLEL  = -q -n $(WORKERS) --dist loadfile
# Runs the tests in the folders $(1) that match $(2). Root passes every check of permissions, so only tests that name a need keep its rights.
# pytest exits with 5 if it has no test to run, which may happen to one of the two halves.
both_users = $(AS_USER) $(PYTEST) $(1) -m '$(2) and not needs' $(PARALLEL); first=$$?; \
	case $$first in 0|1|5) ;; *) exit $$first;; esac; \
	$(PYTEST) $(1) -m '$(2) and needs' $(PARALLEL); \
	case $$first$$? in 00|05|50) ;; *) exit 1;; esac
CLUSTER_TESTS := $(PYTEST) tests/cluster --ignore tests/cluster/life --ignore tests/cluster/recipes --maxfail 1
# What `make conformance` puts under test, and where: processes, or the cluster that KUBECONFIG names.
MANIFEST ?= conformance/gpustack-delivery.toml
TARGET   ?= processes
ON_processes := $(PYTEST) spec_tests -n $(WORKERS) --dist worksteal --tb=no -rN --target processes --manifest
ON_cluster   := $(BIN)/python -m tests.cluster.enter $(BIN)/python -m spec_tests.targets.cluster.run

.DEFAULT_GOAL := help
.PHONY: help setup demo changed test gate release-checks periodic check quick slow unit emulator huggingface spec user cluster-test cluster-newest cluster-oldest conformance promises go-example go-reports go-edits engines cluster cluster-down cluster-life cluster-recipes cgroup-v2 tutorial kind kind-down kind-anew mutants bench bench-release network bench-scale soak soak-full upgrades walk docs site figures stubs kubernetes-schema lock release publish workflows clean

# ---- Start

help: ## list the main targets; docs/testing.md has the others
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "%-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(READY) ## create .venv with the locked dependencies; the other targets do so when they need it
$(READY): .python-version pyproject.toml requirements/dev.lock
	@$(MAKE_VENV) $(VENV)
	@echo "Setting up $(VENV), once: it needs about 800 MB of disk and takes some minutes."
	$(BIN)/python -m tests.progress pip $(BIN)/python -m pip install --disable-pip-version-check --require-hashes -r requirements/dev.lock
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	$(BIN)/python -m tests.clients
	@touch $(READY)

$(DEMO)/.ready: .python-version pyproject.toml requirements/demo.lock requirements/build.lock
	@$(MAKE_VENV) $(DEMO)
	@echo "Setting up $(DEMO), once, with only what the demo needs: about 200 MB."
	@echo "  1/2 the packages of requirements/demo.lock"
	@$(DEMO)/bin/python -m tests.progress pip $(DEMO)/bin/python -m pip install --disable-pip-version-check --no-compile --require-hashes -r requirements/demo.lock -r requirements/build.lock
	@echo "  2/2 this checkout"
	@$(DEMO)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@touch $@

demo: $(DEMO)/.ready ## deliver a model from Hugging Face to Pods on an emulated cluster (DEMO_ARGS=)
	$(DEMO)/bin/gpustack-delivery demo $(DEMO_ARGS)

changed: $(READY) ## before a commit: run lint, types and the tests of what differs from HEAD (SINCE=)
	@$(BIN)/python -m tests.gate changed $(SINCE)

test: $(READY) ## run lint, types, the quick tests and the specification; needs neither root nor a network
	@$(BIN)/python -m tests.gate test $(THEN)

clean: ## remove everything that the targets have made in this checkout
	rm -rf $(VENV) $(DEMO) $(ENGINES) .venv-release build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .coverage .coverage-data

# ---- Parts of the tests

check: $(READY)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

quick: $(READY)
	$(AS_USER) $(PYTEST) $(SUITES) -m 'not slow' -q -n $(QUICK_WORKERS) --dist loadfile

spec: $(READY) ## run the executable specification against our own programs, and write its report
	$(PYTEST) $(SPEC) -n $(SPEC_WORKERS) --dist worksteal --idle-rights conformance/idle-rights.toml

user: $(READY)
	$(AS_USER) $(BIN)/gpustack-delivery demo --generated

slow: $(READY)
	@$(call both_users,$(SUITES),slow and not online)
	$(PYTEST) tests/network -q -n $(WORKERS) -k 'not 33-nodes and not 200-nodes'

unit: $(READY)
	@$(call both_users,$(UNIT),not online)

emulator: $(READY)
	@$(call both_users,tests/emulator,not online)

# ---- Coverage

COVERAGE_DATA := $(CURDIR)/.coverage-data
PRODUCT_CHECKSUM := find gpustack_delivery -name '*.py' | LC_ALL=C sort | xargs cat | cksum
data_of = $(COVERAGE_DATA)/$(1)
# Runs the target $(1) with every Python process measured. If it passes, its data is stamped with the product that it ran.
measure = rm -rf "$(data_of)" && mkdir -p "$(data_of)" && product=$$($(PRODUCT_CHECKSUM)) && \
	COVERAGE_PROCESS_START="$(CURDIR)/pyproject.toml" COVERAGE_FILE="$(data_of)/data" $(MAKE) --no-print-directory $(1) && \
	echo "$$product" > "$(data_of)/product"
.PHONY: coverage coverage-spec coverage-quick coverage-slow coverage-report

coverage: coverage-spec coverage-quick coverage-slow
	@$(MAKE) --no-print-directory coverage-report

coverage-spec: $(READY)
	@$(call measure,spec)

coverage-quick: $(READY)
	@$(call measure,quick)

coverage-slow: $(READY)
	@$(call measure,slow)

coverage-report: $(READY)
	@for target in spec quick slow; do $(PRODUCT_CHECKSUM) | cmp -s - "$(call data_of,$$target)/product" || \
		{ echo "No passed run of $$target has measured this code: run make coverage-$$target." >&2; exit 1; }; done
	@$(BIN)/python -m tests.code_coverage "$(COVERAGE_DATA)" $(foreach target,spec quick slow,"$(call data_of,$(target))")

# ---- Conformance

conformance: $(READY) ## run the specification against the programs of a manifest (MANIFEST=); needs root
	$(ON_$(TARGET)) $(MANIFEST) $(PYTEST_ARGS)

mutants: $(READY)
	$(BIN)/python -m tests.mutants --workers $(WORKERS) $(MUTANTS)

# The examples skip the levels that they do not claim, which is no gap in the gate.
promises: export GATE_OMISSIONS :=
promises: $(READY)
	$(BIN)/python -m conformance.minimal.prove

# One half after the other, and the second also if the first has failed.
go-example:
	$(MAKE) --jobs=1 --keep-going go-reports go-edits

go-reports go-edits: export GATE_OMISSIONS :=
go-reports: $(READY)
	cd conformance/go && ! gofmt -l . | grep . && go vet ./...
	$(BIN)/python -m conformance.go.prove plugin worker $(if $(REPORTS),--reports $(REPORTS))

go-edits: $(READY)
	$(BIN)/python -m conformance.go.prove --edits

# ---- Real clusters

# If .venv is missing or out of date, which takes minutes to mend, it first names all that the cluster lacks.
cluster: ## start a real Kubernetes of two nodes with the chart and a model; needs Linux and root
	@$(MAKE) --no-print-directory --question $(READY) || $(FIND_PYTHON) -S -m tests.cluster.programs
	@$(MAKE) --no-print-directory --silent $(READY)
	$(BIN)/python -m tests.cluster up

cluster-down: $(READY) ## stop the cluster of `make cluster` and delete its data
	$(BIN)/python -m tests.cluster down

cluster-test: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(CLUSTER_TESTS)

cluster-newest: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(CLUSTER_TESTS) -m 'not oldest_kubernetes'

cluster-oldest: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(CLUSTER_TESTS) -m oldest_kubernetes

cluster-life: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(PYTEST) tests/cluster/life $(PYTEST_ARGS)

cluster-recipes: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(PYTEST) tests/cluster/recipes $(PYTEST_ARGS)

cgroup-v2: $(READY)
	$(BIN)/python -m tests.cluster cgroup-v2

tutorial: $(READY)
	$(BIN)/python -m tests.cluster setup
	$(PYTEST) tests/tutorial/follow.py

kind: $(READY) ## run the specification on a kind cluster; needs Docker, kind and about three hours
	$(BIN)/python -m tests.cluster kind

KIND_CLUSTER := gpustack-$(or $(CLUSTER_NAME),delivery)
kind-down:
	if kind get clusters 2>/dev/null | grep -qx $(KIND_CLUSTER); then kind delete cluster --name $(KIND_CLUSTER); fi

# A killed run may have left half a cluster. After a failure the cluster stays, for a look at it.
kind-anew: kind-down
	$(MAKE) kind
	$(MAKE) kind-down

# ---- Longer checks

network: $(READY)
	$(PYTEST) tests/network -q -n $(WORKERS) $(PYTEST_ARGS)

soak: $(READY)
	$(BIN)/python -m tests.soak $(SOAK_ARGS)

soak-full: $(READY)
	$(BIN)/python -m tests.soak --full $(SOAK_ARGS)

upgrades: $(READY)
	$(PYTEST) tests/soak/test_releases.py $(PYTEST_ARGS)

walk: $(READY)
	$(BIN)/python -m tests.writers $(WALK_ARGS)

huggingface: $(READY)
	$(PYTEST) tests/unit/demo -m online

$(ENGINES)/.ready: .python-version pyproject.toml requirements/engines.lock
	@$(MAKE_VENV) $(ENGINES)
	@echo "Setting up $(ENGINES), once: 1.3 GB with PyTorch's CPU build, several more if pip finds only the CUDA one."
	$(ENGINES)/bin/python -m tests.progress pip $(ENGINES)/bin/python -m pip install --disable-pip-version-check --no-compile --require-hashes -r requirements/engines.lock
	$(ENGINES)/bin/python -m tests.progress pip $(ENGINES)/bin/python -m pip install --disable-pip-version-check --no-compile torch==2.16.0
	$(ENGINES)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@touch $@

engines: $(ENGINES)/.ready
	$(ENGINES)/bin/python -m pytest tests/engines

# ---- Benchmarks

bench: $(READY) ## time a delivery beside other download tools; needs root and a quiet machine
	PATH="$$PATH:$(CURDIR)/$(BIN)" $(BIN)/python -m tests.performance $(BENCH_ARGS)

bench-release: $(READY)
	$(BIN)/python -m tests.performance --release

bench-scale: $(READY)
	$(BIN)/python -m tests.performance.scale $(BENCH_ARGS)

figures: $(READY)
	$(BIN)/python -m tools.measure $(PIECE)

# ---- Generated files

docs: $(READY) ## regenerate the generated pages of the manual
	$(BIN)/python -m spec_tests.report.pages docs
	$(BIN)/python -m tools.reference

site: $(READY) ## build the manual as a site with search, in build/site
	$(BIN)/python -m tools.site

stubs: $(READY)
	$(BIN)/python -m grpc_tools.protoc -I . --python_out=. gpustack_delivery/csi_wire/csi.proto gpustack_delivery/csi_wire/pluginregistration.proto
	$(BIN)/python -m grpc_tools.protoc -I . --python_out=. emulator/k8s_wire/plugins.proto

kubernetes-schema:
	cd tools/kubernetes_schema && go run . ../../emulator/k8s_wire/schema.json ../../tests/emulator/go_samples.jsonl.gz

LOCK = uv pip compile -q --universal --python-version 3.15 --generate-hashes --no-emit-index-url --custom-compile-command "make lock" $(LOCK_ARGS)
lock:
	$(LOCK) --extra dev -o requirements/dev.lock pyproject.toml requirements/build.in
	$(LOCK) -c requirements/dev.lock -o requirements/run.lock pyproject.toml
	$(LOCK) -c requirements/dev.lock --extra demo -o requirements/demo.lock pyproject.toml
	$(LOCK) -c requirements/dev.lock -o requirements/build.lock requirements/build.in
	$(LOCK) -o requirements/release.lock requirements/release.in
	$(LOCK) -c requirements/dev.lock --extra spec -o requirements/engines.lock pyproject.toml requirements/engines.in

# ---- Releasing

gate: $(READY) ## run what every release needs (PARTS=); needs root, Docker and up to two hours
	@$(BIN)/python -m tests.gate gate $(if $(HOSTED),--hosted) $(PARTS)

release-checks: $(READY) ## run the long checks that are due before a release (PARTS=), and store their results
	@$(BIN)/python -m tests.gate release-checks $(PARTS)

periodic: $(READY)
	@$(BIN)/python -m tests.gate periodic $(if $(HOSTED),--hosted) $(PARTS)

release: $(READY) ## build the wheel, the chart, the image and their checksums into dist/
	BUILDER="$(BUILDER)" .ci/release

# It does not set up .venv, so the tests' many packages never run where a release can be signed.
publish:
	@.ci/publish

workflows:
	actionlint
	shellcheck .ci/* tools/*.sh
