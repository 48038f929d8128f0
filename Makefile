# Paceline. `make help` lists the targets.
.DEFAULT_GOAL := help
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
# `make run` needs fewer packages, but uses the full environment if there is one.
RUNNABLE := $(or $(wildcard $(READY)),$(VENV)/.runnable)
# The tested versions. `make CONSTRAINTS= ...` installs the latest instead.
CONSTRAINTS := .ci/constraints.txt
PINS = $(addprefix --constraint ,$(CONSTRAINTS))
# Tests of what the lowest PyTorch lacks: an optimizer, a state of SWALR without functions, devices written in Python,
# and a separate timeout for connecting.
LOWEST_LACKS := Muon or SWALR or simulated or on_a_device or test_on_device or test_device_ or death_during_rejoin
# These rows need an Adagrad that creates its state lazily, and Lightning's WeightAveraging.
LOWEST_LACKS += or accelerate-fsdp2 or lightning-servers
# The lowest Trainer cannot resume on several CPUs, even without Paceline.
LOWEST_LACKS += or test_every_resume_has_the_state or test_stop_of_one_pod_loses_no_step[trainer] or test_stopped_job_of_a_release
# Each pytest process runs one training at a time, and a training has several processes and real timeouts. So there is one
# for each CPU, and one more to use the time in which a training waits.
JOBS ?= $(shell echo $$(($$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) + 1)))
PARALLEL := -n $(JOBS) --dist worksteal
LOCAL := not cluster and not cuda and not old_versions and not stacks
# The slow tests that `make test` includes are marked `main`; see tests/support/promises.py.
TRAININGS := $(LOCAL) and not sweep and slow and not main
# A target replaces its own earlier log of CPU time, which `make cpu-time` reads.
CPU_LOG = build/cpu/$@
# The files with such tests. Collecting all others for them would take half a minute.
SLOW = $(shell $(BIN)/python -m tests.support.promises | grep -vE '^tests/(cluster|control_plane|cuda)/')
EXCLUSIVE = $(shell grep -lw exclusive $(SLOW))
# Python's container images set this. Without cached bytecode, every pytest process compiles all tests again.
unexport PYTHONDONTWRITEBYTECODE
SWEEP_SIZES := PACELINE_OUTAGE_SECONDS=60 PACELINE_SWEEP=25000 PACELINE_CUT_RUNS=1000 PACELINE_RUNS_AT_ONCE=40 \
	PACELINE_KILL_STEPS=26 PACELINE_KILLS=30,200 PACELINE_PUNISH=50 PACELINE_STORM_SECONDS=300 \
	PACELINE_HISTORIES=10000 PACELINE_WALKS=200 PYTEST_ADDOPTS=--timeout=7200
SWEEP = export PACELINE_SEED=$${PACELINE_SEED:-$$(date +%s)} $(SWEEP_SIZES); echo "PACELINE_SEED=$$PACELINE_SEED"

.PHONY: test-trainings cpu-time screenshots screenshots-pages screenshots-dashboards site help run test test-cuda test-old-versions test-stacks test-cluster unit-tests check lint sweep sweep-local sweep-cuda sweep-stacks sweep-cluster test-lowest bench bench-operator docs crd release images tools cluster cluster-down pins format clean

help: ## list the targets
	@grep -E '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 24

$(READY): EXTRAS := dev
$(VENV)/.runnable: EXTRAS := trainer,examples,frameworks
# uv downloads and unpacks in parallel. It does not read pip's configuration, so pip takes over if it fails.
$(READY) $(VENV)/.runnable: pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "Paceline needs Python 3.11 or newer; name one with: make PYTHON=python3.15 ..."; exit 1; }
	@echo "installing paceline[$(EXTRAS)] into $(VENV): PyTorch is large, this can take a few minutes"
	@$(PYTHON) -m venv $(VENV)
	@{ $(BIN)/pip install --quiet --disable-pip-version-check $(PINS) uv && \
		$(BIN)/uv pip install --python $(VENV) $(PINS) -e '.[$(EXTRAS)]'; } || \
		$(BIN)/pip install --disable-pip-version-check $(PINS) -e '.[$(EXTRAS)]'
	@$(BIN)/python -c 'import paceline.training.worker.training, sklearn.datasets' # Or each worker would compile them.
	@touch $@

run: $(RUNNABLE) ## run the tutorial's job, an unmodified Trainer script, on two workers
	@$(BIN)/paceline run --workers 2 --keep-progress -- $(BIN)/torchrun manifests/examples/trainer/train.py --output-dir runs/out --steps 100
	@echo
	@echo "try next:"
	@echo "  docs/tutorial.md                                    # interrupt this job, and run it on a cluster"
	@echo "  $(BIN)/paceline run manifests/examples/digits.yaml   # parameter servers"

check: $(READY) ## lint and the unit tests
	@$(MAKE) --no-print-directory --jobs 2 --output-sync lint unit-tests

unit-tests: $(READY)
	@$(BIN)/pytest -m "not slow and not cluster and not sweep and not exclusive" $(PARALLEL) tests/core tests/operator tests/trainer

test: $(READY) ## the fast tests, and one training for each topology and main promise
	@rm -rf $(CPU_LOG)
	@$(BIN)/pytest -m "$(LOCAL) and not sweep and (not slow or main)" $(PARALLEL) --cpu-log=$(CPU_LOG)

test-trainings: $(READY) ## the other trainings of the guarantees and of tests/mechanisms.toml that need no root
	@rm -rf $(CPU_LOG)
	@failed=0; $(BIN)/pytest -m "$(TRAININGS) and not exclusive" $(PARALLEL) --cpu-log=$(CPU_LOG) $(SLOW) || failed=1; \
		$(BIN)/pytest -m "$(TRAININGS) and exclusive" --cpu-log=$(CPU_LOG) $(EXCLUSIVE) || failed=1; exit $$failed

test-cuda: $(READY) ## ordinary CUDA scripts against their controls, on this machine's GPUs or else on a mock (needs g++)
	@rm -rf $(CPU_LOG)
	@$(BIN)/python -m tests.cuda --cpu-log=$(CPU_LOG)

# One test at a time, because some check which rank is named as slow.
test-old-versions: $(READY) ## the probe on old versions of Python and PyTorch, which it installs once (needs micromamba)
	@rm -rf $(CPU_LOG)
	@$(BIN)/pytest --cpu-log=$(CPU_LOG) tests/old_versions

# One test at a time, because each checks a gradient latency.
test-stacks: $(READY) ## DeepSpeed against its control, which it installs once
	@rm -rf $(CPU_LOG)
	@$(BIN)/pytest -m "not sweep" --cpu-log=$(CPU_LOG) tests/stacks

test-cluster: $(READY) ## the tests with a real cluster, Prometheus, a browser and S3, which it installs (needs root)
	@tests/cluster/run

cpu-time: $(READY) ## the CPU time of the latest test runs, beside the budget in tests/cpu_budget.toml
	@$(BIN)/python -m tests.support.cpu_budget

lint: $(READY) ## format, style, types, layers, generated files
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports
	@$(BIN)/python docs/generate_api.py --check
	@$(BIN)/python docs/generate_cli.py --check
	@$(BIN)/python docs/generate_reference.py --check
	@$(BIN)/python docs/generate_metrics.py --check
	@$(BIN)/python docs/generate_compatibility.py --check
	@$(BIN)/python docs/generate_stacks.py --check
	@$(BIN)/python docs/generate_node_rules.py --check
	@$(BIN)/python docs/generate_chart_readme.py --check
	@$(BIN)/python -m charts.dashboards --check
	@$(BIN)/sphinx-build -q -W --keep-going -b dummy -d build/links docs build/links
	@$(BIN)/python -m paceline_operator.definition.crd --check

sweep: ## all other slow tests, all rows of the large tables, fuzzing and kill sweeps, with a new seed: hours (needs root)
	@$(MAKE) --no-print-directory --keep-going --jobs 1 sweep-local sweep-cuda sweep-stacks sweep-cluster test-lowest

# Exit code 5 means that the part has no exclusive test.
sweep-local: $(READY) ## the sweep without a cluster; PART="tests/core ..." selects folders
	@$(SWEEP); failed=0; \
		$(BIN)/pytest -m "(sweep or scalable) and $(LOCAL) and not exclusive" $(PARALLEL) $(PART) || failed=1; \
		$(BIN)/pytest -m "(sweep or scalable) and $(LOCAL) and exclusive" $(PART) || [ $$? = 5 ] || failed=1; \
		exit $$failed

sweep-cuda: $(READY) ## the remaining rows of `make test-cuda`
	@$(SWEEP); $(BIN)/python -m tests.cuda -m sweep

sweep-stacks: $(READY) ## the remaining stacks of `make test-stacks` (needs g++)
	@$(SWEEP); $(BIN)/pytest -m sweep tests/stacks

sweep-cluster: $(READY) ## all tests with a real cluster (needs root)
	@$(SWEEP); tests/cluster/run sweep

# The overrides are needed because the Kubernetes client and twine ask for newer versions than the trainer does.
test-lowest: LOWEST := build/lowest-versions.txt
test-lowest: ## `make test test-trainings` on the lowest versions that pyproject.toml admits, in an environment of its own
	@mkdir -p build
	@sed -n '/^dependencies/,/^dev = /p' pyproject.toml | grep -oE '[a-z0-9-]+>=[0-9.]+' | sed 's/>=/==/' | sort -u >$(LOWEST)
	@printf '%s\n' numpy==1.26.4 'pyarrow<23' >>$(LOWEST) # Later pyarrow can fail to import with NumPy 1.
	@grep -E '^(pydantic|pyyaml|rich)=' $(LOWEST) >build/lowest-overrides.txt
	@UV_OVERRIDE=build/lowest-overrides.txt \
		$(MAKE) --no-print-directory build/venv-lowest/.ready VENV=build/venv-lowest CONSTRAINTS=$(LOWEST)
	@PYTEST_ADDOPTS="$$PYTEST_ADDOPTS -k 'not ($(LOWEST_LACKS))'" $(MAKE) --no-print-directory --keep-going test test-trainings VENV=build/venv-lowest

bench: $(READY) ## measure against baselines; writes build/benchmarks/ (needs iperf3 for one of them)
	@$(BIN)/python -m benchmarks

bench-operator: $(READY) ## compare pods per second with JobSet, Jobs and Kubeflow, on an API server without nodes (needs root and Go)
	@tests/cluster/cluster install >/dev/null
	@tests/cluster/cluster build
	@tests/cluster/cluster rivals
	@$(BIN)/python -m benchmarks operator "operator repair" "operator recovery"

docs: $(READY) ## regenerate the reference pages, the chart's README.md and the dashboards
	@$(BIN)/python docs/generate_api.py
	@$(BIN)/python docs/generate_cli.py
	@$(BIN)/python docs/generate_reference.py
	@$(BIN)/python docs/generate_metrics.py
	@$(BIN)/python docs/generate_compatibility.py
	@$(BIN)/python docs/generate_stacks.py
	@$(BIN)/python docs/generate_node_rules.py
	@$(BIN)/python docs/generate_chart_readme.py
	@$(BIN)/python -m charts.dashboards

screenshots: ## regenerate all screenshots in docs/images, on an idle machine (needs root and Go)
	@$(MAKE) --no-print-directory --jobs 1 tools screenshots-pages screenshots-dashboards

screenshots-pages: $(READY) ## only those of the live page and the reports (needs Chromium)
	@$(BIN)/python -m docs.screenshots

# The dashboards' tests draw the pictures. CI=true makes a missing program an error instead of a skip.
screenshots-dashboards: DRAW = env -u KUBECONFIG CI=true PACELINE_PICTURES=$(CURDIR)/docs/images $(BIN)/pytest
screenshots-dashboards: $(READY) ## only those of the dashboards and the story; starts and stops the test cluster (needs `make tools`)
	@$(DRAW) -m sweep tests/observability/test_drawn_dashboard.py
	@trap 'tests/cluster/cluster down' EXIT; tests/cluster/start --no-training && $(DRAW) -m cluster tests/cluster/test_monitoring.py tests/cluster/test_record.py

crd: $(READY) ## regenerate manifests/crd.yaml and the chart's copy from the specification
	@$(BIN)/python -m paceline_operator.definition.crd

release: $(READY) ## write VERSION everywhere, and build the packages in dist/; uploads nothing
	@$(BIN)/python .ci/release.py $(VERSION)

site: $(READY) ## the documentation as a site in build/site
	@$(BIN)/sphinx-build -q -W --keep-going -b dirhtml docs build/site
	@echo "open build/site/index.html, or: $(BIN)/python -m http.server -d build/site"

images: ## build the images with buildah, podman or docker (see images/build)
	@images/build

tools: ## install what `make test-cluster` needs, to run single tests by hand (needs root and Go)
	@tests/cluster/cluster install prometheus chromium fonts-liberation fish zsh gcc g++ libc6-dev
	@tests/cluster/cluster s3
	@tests/cluster/cluster grafana

cluster: $(READY) ## a real Kubernetes on this machine with Paceline in it and a first training (needs root and Go)
	@tests/cluster/start

cluster-down: ## delete that cluster, keeping only its cache
	@tests/cluster/cluster down

# torch names its own versions of the packages that are left out.
pins: $(READY) ## update the versions that CI and the images install to the latest for each supported Python
	@mkdir -p build
	@$(BIN)/uv pip compile --quiet --upgrade --universal --python-version 3.11 --extra dev --no-annotate --no-header \
		--output-file build/pins.txt pyproject.toml
	@grep -vE '^(nvidia-[^m]|cuda|triton)' build/pins.txt >$(CONSTRAINTS)
	@$(MAKE) --no-print-directory --always-make $(READY)

format: $(READY) ## format the code
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

clean: ## remove what make and the tests made; results in runs/ are kept
	@rm -rf $(VENV) build/venv-lowest .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
