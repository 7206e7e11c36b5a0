# Every target works from a fresh checkout, and installs what it needs on first use. There are three
# environments: .venv, .venv-conda with the newest Python, torch and megatron-core, and .venv-vendor
# with the oldest packages that everstep accepts, as in a vendor's container. Another interpreter
# gets its own .venv: for example, PYTHON=python3.12 uses .venv-3.12.

include versions.mk

PYTHON ?= python3
SAY_VERSION := import sys; print("%d.%d" % sys.version_info[:2])
VENV := .venv$(if $(filter-out python3,$(PYTHON)),-$(shell $(PYTHON) -c '$(SAY_VERSION)'))
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip
# Python compiles the files that it imports. pip would compile thousands of others too.
INSTALL := $(PIP) install -qq --no-compile -c constraints.txt
CONDA := .venv-conda
VENDOR := .venv-vendor
RUNS ?= 3
SUDO := $(if $(filter 0,$(shell id -u)),,sudo)

# A machine with an NVIDIA driver gets PyPI's torch with CUDA, a 2.7 GB download. Other machines get
# the 0.2 GB build from PyTorch's CPU index. An existing environment keeps the build that it has.
# Only torch comes from the CPU index, because a second index could shadow PyPI's other packages.
DRIVER := $(firstword \
	$(wildcard /dev/nvidiactl /proc/driver/nvidia/version /usr/lib/wsl/lib/libcuda.so.1))
INSTALLED := $(word 2,$(subst -, ,$(notdir $(wildcard $(VENV)/.everstep-*-*))))
TORCH ?= $(or $(INSTALLED),$(if $(DRIVER),cuda,cpu))
$(if $(filter-out cpu cuda,$(TORCH)),$(error TORCH must be cpu or cuda, not '$(TORCH)'))
CPU_INDEX := https://download.pytorch.org/whl/cpu

# Empty files whose names record what is installed. RUNTIME stands for everstep and its dependencies,
# STAMP for the packages of the tests too, and DEV_STAMP for the linters and MkDocs as well.
REQUIREMENTS := $(firstword $(shell cat pyproject.toml constraints.txt | cksum))
RUNTIME := $(VENV)/.everstep-$(TORCH)-$(REQUIREMENTS)
STAMP := $(VENV)/.test-$(REQUIREMENTS)
DEV_STAMP := $(VENV)/.dev-$(REQUIREMENTS)
KUBE_STAMP := $(VENV)/.kube-$(REQUIREMENTS)
KUBE_PROGRAMS := $(VENV)/packages/kubernetes/.kubernetes-$(KUBERNETES)-helm-$(HELM)
CLUSTER_PROGRAMS := $(VENV)/packages/cluster/.installed-$(firstword $(shell echo $(CLUSTER_PACKAGES) | cksum))
APPTAINER_PROGRAMS := $(VENV)/packages/apptainer/.apptainer-$(APPTAINER)
S3_SERVER := $(CONDA)/packages/seaweedfs/.seaweedfs-$(SEAWEEDFS)
CONDA_STAMP := $(CONDA)/.python-$(CONDA_PYTHON)-torch-$(CONDA_TORCH)-megatron-$(NEWEST_MEGATRON)
VENDOR_STAMP := $(VENDOR)/.python-$(VENDOR_PYTHON)-torch-$(VENDOR_TORCH)-megatron-$(NEWEST_MEGATRON)-$(REQUIREMENTS)
# Suites inherit this, so that a new commit does not reinstall everstep under running tests.
export TESTED_COMMIT := $(or $(TESTED_COMMIT),$(shell git rev-parse --short HEAD 2>/dev/null))
COMMIT_STAMP := $(CONDA)/.commit-$(TESTED_COMMIT)

# Megatron runs in .venv with this directory on PYTHONPATH.
MEGATRON := $(VENV)/packages/megatron
OLDEST := $(CONDA)/packages/oldest-megatron
MUON := $(CONDA)/packages/megatron19 $(CONDA)/packages/muon

# torch's CUDA build, for the stub GPUs. requirements.txt has the newest, and its siblings the others.
STUB_PINS := tests/stub_gpus/requirements
NEWEST_TORCH := $(basename $(shell sed -n 's/^torch==//p' $(STUB_PINS).txt))
OLDER_TORCHES := $(patsubst $(STUB_PINS)-%.txt,%,$(wildcard $(STUB_PINS)-*.txt))
CUDA_TORCH := $(VENV)/packages/cuda-torch

# $(call path,DIRECTORIES) puts add-ons, and this checkout's code, on the path of a command.
path = PYTHONPATH=$(subst $() ,:,$(abspath $(1) src))
PYTEST_OPTIONS := -q -rfEs $(if $(CI),--durations 15)
PYTEST := $(BIN)/python -m pytest $(PYTEST_OPTIONS)
conda-pytest = $(call path,$(1)) $(CONDA)/bin/python -m pytest $(PYTEST_OPTIONS)
vendor-pytest = $(call path,$(1:%=$(VENDOR)/packages/%)) $(VENDOR)/bin/python -m pytest $(PYTEST_OPTIONS)
# $(call on-stubs,VERSION) runs a command on stub GPUs, with that version of torch.
on-stubs = $(call path,$(CUDA_TORCH)-$(1) $(MEGATRON)) $(BIN)/python -m tests.stub_gpus --gpus 4 --
# Without RUNLEVEL, Debian would start the programs as services.
APT_INSTALL := $(SUDO) env RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive apt-get install -yq --no-install-recommends

# Without the bytecode cache, hundreds of processes would compile the same files.
unexport PYTHONDONTWRITEBYTECODE
# The demo, the GPU check and the tests share their builds of the GPU emulator.
export EMULATOR_CACHE ?= $(CURDIR)/build/emulator

.DEFAULT_GOAL := help
.PHONY: $(shell grep -oE '^[a-z0-9-]+:' Makefile | tr -d :)

help:
	@awk -F ':.*## ' '/^## / {printf "%s%s\n", gap, substr($$0, 4); gap = "\n"} \
		/^[a-z0-9-]+:.*## / {printf "  make %-15s %s\n", $$1, $$2}' Makefile

## Start here

# The GPU emulator needs a CPU build of torch. If the environment has a CUDA build but no GPU, the
# demo gets one as an add-on. Should that download fail, the demo says what it lacks.
CPU_TORCH := $(VENV)/packages/cpu-torch
NEEDS_CPU_TORCH := from everstep.trainer.tools.selftest.demo.machine import *; exit(Machine.here().missing != [CPU_TORCH])
demo: $(MEGATRON) ## Train with Megatron through a kill, a lost GPU and its return, and compare with torchrun
	@packages=$(abspath $(MEGATRON)); \
	if $(BIN)/python -c '$(NEEDS_CPU_TORCH)' && make $(CPU_TORCH); \
		then packages=$(abspath $(CPU_TORCH)):$$packages; fi; \
	PYTHONPATH=$(CURDIR)/src:$$packages exec $(BIN)/python -m everstep demo

test: $(MEGATRON) $(VENV)/packages/engine ## Run the fast unit tests, a sample of the simulation and real Megatron recoveries (5 to 10 minutes)
	@$(PYTHON) -m tests.suites test-unit --background test-megatron-recovery

check: $(DEV_STAMP) ## Check formatting, lint, types, the direction of imports and the size of the source
	$(BIN)/ruff format --check
	$(BIN)/ruff check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m tests.source_size
	$(BIN)/hadolint deploy/Dockerfile.cuda

docs: $(DEV_STAMP) ## Build the manual as a searchable site in build/site, and fail on broken links
	$(BIN)/mkdocs build --strict
	@echo "To read and search it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site"

setup: $(DEV_STAMP) ## Only install everstep and the development tools into .venv
	@echo "everstep is ready: $(BIN)/everstep"

## On your GPUs

include deploy/bundle.mk

gpu-bundle: ## Collect what gpu-check needs on an offline machine, with Transformer Engine, in build/bundle

# CHECK_FLAGS passes options to the check, such as --only.
BARE := $(if $(wildcard $(STAMP)),,$(wildcard $(BUNDLE)))
CHECK_PACKAGES := $(if $(BARE),$(UNPACKED),$(MEGATRON) $(if $(CPU),$(VENV)/packages/nvrx))
gpu-check: $(if $(CPU)$(DRIVER),$(if $(BARE),,$(STAMP)) $(CHECK_PACKAGES)) ## Check everstep's guarantees on this machine's GPUs (25 minutes), or with CPU=1 on emulated ones
	$(if $(CPU)$(DRIVER),,$(error This machine has no NVIDIA GPU. Run make gpu-check CPU=1 to use emulated GPUs))
	@$(call path,$(CHECK_PACKAGES))$${PYTHONPATH:+:$$PYTHONPATH} \
		$(if $(BARE),$(PYTHON),$(BIN)/python) -m everstep gpu-check $(if $(CPU),--cpu) $(CHECK_FLAGS)

## Longer runs

# Three suites run at a time, so that two cores stay busy while one waits for a lease to expire. The
# short suites come last, and the simulation takes whatever time is still idle.
SUITES := test-megatron-failures test-megatron-loop test-cluster test-kubernetes test-conformance test-real-nccl \
	test-services test-slurm test-rest test-bridge-and-verify test-buckets test-other-units
CONDA_SUITES := test-stock-megatron test-gpu-check test-oldest-megatron test-wheel
SUITES += $(if $(CONDA_SUITES_HAVE_RUN),,$(CONDA_SUITES)) check-workflows
IDLE_SUITES := test-simulation test-planted-bugs
test-all: setup-all conda-setup ## Run the rest of CI's tests (45 minutes, needs micromamba)
	@$(PYTHON) -m tests.suites --jobs 3 $(SUITES) $(IDLE_SUITES:%=--background %)

# These need nothing of .venv, so .ci/run has them run while that is installed.
test-conda-suites: conda-setup
	@$(PYTHON) -m tests.suites $(CONDA_SUITES)

list-ci:
	@printf '%s\n' check docs demo test $(SUITES) $(IDLE_SUITES)

test-real-nccl: setup-real-nccl ## Test recoveries on torch's CUDA build and NVIDIA's NCCL, without a GPU (downloads 0.8 GB)
	$(call on-stubs,$(NEWEST_TORCH)) $(PYTEST) tests/gpu/real_nccl

kube-test: kube-install $(MEGATRON) $(VENV)/packages/engine ## Run the Helm chart on a local Kubernetes control plane (needs micromamba)
	$(call path,$(MEGATRON)) $(PYTEST) tests/e2e/kubernetes

# Without cgroup v1, the tests say why they are skipped, and need neither root nor the programs.
HAS_CGROUP_V1 := $(wildcard /sys/fs/cgroup/memory)
CLUSTER := $(if $(HAS_CGROUP_V1),cluster-install,$(STAMP)) $(MEGATRON)
CLUSTER_SUDO := $(if $(HAS_CGROUP_V1),$(SUDO))
cluster-test: $(CLUSTER) ## Run the Helm chart on real kubelets (Debian with cgroup v1, as root, needs micromamba)
	$(CLUSTER_SUDO) env $(call path,$(MEGATRON)) $(PYTEST) tests/cluster

slurm-test: $(MEGATRON) $(VENV)/packages/engine $(APPTAINER_PROGRAMS) ## Run jobs on a local Slurm cluster (needs `make system-tools` and micromamba)
	$(if $(shell command -v slurmctld),$(SUDO)) env $(call path,$(MEGATRON)) $(PYTEST) tests/e2e/slurm

chaos: setup-all conda-setup ## Run the long failure tests that CI only samples (many hours, needs micromamba)
	@$(PYTHON) -m tests.suites $(CHAOS_PARTS)

list-chaos: ## List the parts of `make chaos`, which are targets of about an hour each
	@printf '%s\n' $(CHAOS_PARTS)

# Megatron compiles its dataset helpers in the checkout, for the python3 on PATH. Two replicas at TP2
# are the smallest layout that has every kind of recovery.
SMALL_GPT := --num-layers 2 --hidden-size 32 --num-attention-heads 4 --tensor-model-parallel-size 2 \
	--seq-length 16 --max-position-embeddings 16 --micro-batch-size 1 --global-batch-size 4 \
	--train-iters 100 --lr 1e-3 --hidden-dropout 0 --attention-dropout 0 --use-distributed-optimizer \
	--mock-data --tokenizer-type NullTokenizer --vocab-size 255 --num-workers 0 --eval-iters 0 --eval-interval 100 \
	--no-gradient-accumulation-fusion
PRETRAIN_GPT := $(abspath $(wildcard $(MEGATRON_LM)/pretrain_gpt.py))
MODEL ?= dense
VERIFIED_dense := $(PRETRAIN_GPT) $(SMALL_GPT)
VERIFIED_moe := $(VERIFIED_dense) --num-experts 4 --expert-model-parallel-size 2 --expert-tensor-parallel-size 1 \
	--sequence-parallel --disable-bias-linear --bf16 --moe-aux-loss-coeff 0.01
VERIFIED_config := tests/gpu/next_megatron/pretrain_without_flags.py
verify-megatron: $(if $(PRETRAIN_GPT),conda-install engine-install) ## Run everstep verify on emulated GPUs, with the checkout in MEGATRON_LM (needs micromamba)
	$(if $(PRETRAIN_GPT),,$(error MEGATRON_LM must name a checkout of Megatron-LM, but '$(MEGATRON_LM)' has no pretrain_gpt.py))
	$(if $(VERIFIED_$(MODEL)),,$(error MODEL must be dense, moe or config, and not '$(MODEL)'))
	rm -rf runs/$@
	PATH="$(abspath $(CONDA))/bin:$$PATH" CUDA_DEVICE_MAX_CONNECTIONS=1 $(call path,$(dir $(PRETRAIN_GPT))) \
		python -m tests.emulator --gpus 4 --transformer-engine -- \
		python -m everstep verify --nproc-per-node 4 --run-dir runs/$@ $(VERIFIED_$(MODEL))
	@! grep -qE '"result":"(skipped|not_verified)"' runs/$@/verify.json \
		|| { echo "Not every recovery could be verified with this Megatron. The table says why."; exit 1; }

bench: conda-setup $(MEGATRON) $(addprefix $(VENV)/packages/,engine nvrx) ## Run the benchmarks of docs/benchmarks.md (needs micromamba and `make system-tools`)
	$(BIN)/python -m benchmarks.cost_of_loss
	$(BIN)/python -m benchmarks.check_cost
	$(call path) $(CONDA)/bin/python -m benchmarks.guest_cost
	$(call path) $(CONDA)/bin/python -m benchmarks.recipes
	$(BIN)/python -m benchmarks.simulate
	$(BIN)/python -m benchmarks.published
	$(BIN)/python -m benchmarks.goodput
	$(BIN)/python -m benchmarks.time_limits
	$(call path) $(CONDA)/bin/python -m benchmarks.recovery --runs $(RUNS)
	$(if $(PRETRAIN_GPT),$(SUDO) env $(call path) $(CONDA)/bin/python -m benchmarks.launch --megatron-lm $(MEGATRON_LM) --runs $(RUNS), \
		@echo "benchmarks.launch is skipped. It needs a checkout in MEGATRON_LM.")
	$(if $(and $(PRETRAIN_GPT),$(DRIVER)),$(call path,$(MEGATRON)) $(BIN)/python -m benchmarks.one_gpu --megatron-lm $(MEGATRON_LM), \
		@echo "benchmarks.one_gpu is skipped. It needs a GPU, Transformer Engine and a checkout in MEGATRON_LM.")
	$(BIN)/python -m benchmarks.age
	$(BIN)/python -m benchmarks.commands
	$(call path) $(CONDA)/bin/python -m benchmarks.host_time
	$(BIN)/python -m benchmarks.scale
	$(SUDO) env $(call path,$(MEGATRON)) $(BIN)/python -m benchmarks.measured_goodput --folder $$(mktemp -d)

# The suites of `make test`.

# These unit tests are left to `make test-all`. Most of them generate weeks of history or thousands of
# inputs, or start an interpreter for each case.
OTHER_UNIT_TESTS := $(addprefix tests/unit/, \
	trainer/tools/data elastic/run_files/test_age.py trainer/tools/simulation ntp/layout trainer/features/metrics/test_profiler.py \
	trainer/config/test_any_value.py trainer/config/test_input_limits.py \
	trainer/launch/test_any_command.py trainer/launch/test_reading_effects.py test_requirements.py \
	trainer/features/in_place/test_script_runs.py trainer/features/numerics/test_spike.py)
SIMULATION_SAMPLE := tests/simulated/jobs/test_in_place_simulation.py
test-unit: $(STAMP)
	@$(PYTEST) -n auto --dist worksteal $(SIMULATION_SAMPLE) tests/unit \
		$(addprefix --ignore ,$(OTHER_UNIT_TESTS))

# Recoveries from another node's snapshot, and at reduced TP.
MEGATRON_RECOVERY_TESTS := $(addprefix tests/megatron/, \
	recoveries/test_same_bits_as_stock.py::test_a_node_is_lost_with_its_memory \
	guests/test_gpu_memory.py::test_a_guest_recomputes_activations_to_fit_and_trains_as_stock_megatron)
# Beside a CUDA build of torch, the emulator gets a CPU build as an add-on.
IS_FOR_GPUS := from torch import version; print(version.cuda or version.hip or "")
EMULATORS_TORCH = $(if $(shell $(BIN)/python -I -c '$(IS_FOR_GPUS)'),$(CPU_TORCH))
emulators-torch: $(STAMP)
	@$(if $(EMULATORS_TORCH),make $(CPU_TORCH),true) || { echo "The tests with real jobs need a CPU build of torch." \
		"Name an index that has one in CPU_INDEX, or run make test-real-nccl, which needs only PyPI."; exit 1; }

test-megatron-recovery: $(MEGATRON) $(VENV)/packages/engine emulators-torch
	$(call path,$(EMULATORS_TORCH) $(MEGATRON)) $(PYTEST) $(MEGATRON_RECOVERY_TESTS)

# The suites of `make test-all` in .venv.

test-other-units: $(STAMP)
	$(PYTEST) $(OTHER_UNIT_TESTS)

SERVICE_TESTS := $(addprefix tests/integration/,store processes helm images)
test-services: kube-install $(VENV)/packages/oldest-protobuf
	$(PYTEST) $(SERVICE_TESTS)
	$(call path,$(VENV)/packages/oldest-protobuf) $(PYTEST) tests/integration/store/test_conformance.py -k etcd

test-kubernetes: kube-test

test-cluster: cluster-test

test-slurm: slurm-test

# The simulation has no deadlines in real time, so it can take what the other suites leave idle.
test-simulation: $(STAMP)
	nice $(PYTEST) tests/simulated/jobs --ignore $(SIMULATION_SAMPLE)

test-planted-bugs: $(STAMP)
	nice $(PYTEST) tests/simulated/planted_bugs

WORKFLOW_LINTER := $(VENV)/packages/actionlint-$(ACTIONLINT)/bin/actionlint
check-workflows: $(WORKFLOW_LINTER)
	$(WORKFLOW_LINTER)

# Whatever no other suite names runs here, so that a new directory of tests cannot be forgotten.
test-rest: setup-all emulators-torch
	$(call path,$(EMULATORS_TORCH) $(MEGATRON)) $(PYTEST) tests \
		$(addprefix --ignore ,tests/unit tests/simulated/jobs $(SERVICE_TESTS) \
		tests/cluster tests/e2e/kubernetes tests/e2e/slurm tests/simulated/planted_bugs)

# The suites of `make test-all` in .venv-conda.

# These share no imports with the other Megatron jobs, whose suite would otherwise end last.
UNSHARED_TESTS := $(addprefix tests/megatron/,scripts/test_bridge.py scripts/test_bridge_mimo.py operations/test_verify.py)
test-bridge-and-verify: conda-setup
	$(call conda-pytest) $(UNSHARED_TESTS)

# As one suite, these two would end long after the others. Their jobs on several nodes take etcd from .venv.
FAILURE_TESTS := $(addprefix tests/megatron/,recoveries guests shrinking)
test-megatron-failures: $(STAMP) conda-setup
	$(call conda-pytest) $(FAILURE_TESTS) $(MEGATRON_RECOVERY_TESTS:%=--deselect %)

test-megatron-loop: $(STAMP) conda-setup
	$(call conda-pytest) tests/megatron $(addprefix --ignore ,$(FAILURE_TESTS) $(UNSHARED_TESTS))

# Scripts under torchrun and under everstep. Asynchronous saves need nvidia-resiliency-ext.
CONFORMANCE = $(call conda-pytest,$(CONDA)/packages/nvrx) tests/gpu/conformance
test-conformance: $(STAMP) conda-setup
	$(CONFORMANCE) tests/gpu/sweep

# Checkpoints in object storage, on a real S3 server.
BUCKETS = $(call conda-pytest,$(addprefix $(CONDA)/packages/,msc nvrx)) tests/buckets
test-buckets: $(STAMP) conda-setup
	$(BUCKETS)

# The runs of stock Megatron, and the other tests that need its scripts.
test-stock-megatron: conda-setup
	$(call conda-pytest) tests/gpu/stock_megatron tests/gpu/next_megatron tests/e2e/scripts/test_dry_runs.py

test-oldest-megatron: conda-setup
	$(call conda-pytest,$(OLDEST)) -m chaos -k recovers tests/megatron/scripts/test_any_version.py

# One check, which must not be skipped, from the installed package alone.
test-gpu-check: conda-install
	folder=$$(mktemp -d) && cd $$folder && unset PYTHONPATH \
		&& $(abspath $(CONDA))/bin/everstep gpu-check --cpu --only "hangs, NCCL error" \
		&& grep -F '"skipped": []' gpu-check.json && rm -r $$folder

# `everstep emulate` takes the example through a kill, from a wheel in an environment of its own.
test-wheel: conda-install
	$(call conda-pytest) tests/e2e/installed

include tests/chaos.mk

## Installing and cleaning

system-tools: ## Install g++, Slurm, libfuse, Prometheus and Chromium, without which some tests are skipped (Debian)
	$(SUDO) apt-get update -q
	$(APT_INSTALL) $(if $(shell command -v g++),,g++) slurmctld slurmd slurm-client munge \
		libfuse3-dev pkg-config iproute2 nftables prometheus prometheus-alertmanager chromium

conda-install: $(COMMIT_STAMP) ## Install the last commit into .venv-conda (needs micromamba)

kube-install: $(KUBE_STAMP) $(KUBE_PROGRAMS) ## Add Helm, kubectl and a Kubernetes control plane to .venv (needs micromamba)

cluster-install: kube-install $(CLUSTER_PROGRAMS) ## Add containerd, runc, CNI plugins and CoreDNS too, without installing a service (Debian)

engine-install: $(CONDA)/packages/engine ## Add Transformer Engine to .venv-conda, for the GPU emulator

clean: ## Remove runs and caches, but keep .venv*
	rm -rf runs build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -path './.venv*' -prune -o -type d -name __pycache__ -exec rm -rf {} +

# What `make test-all` needs in each environment.
setup-all: $(DEV_STAMP) kube-install $(MEGATRON) $(addprefix $(VENV)/packages/,engine oldest-protobuf)
conda-setup: conda-install $(OLDEST) $(S3_SERVER) $(addprefix $(CONDA)/packages/,megatron19 engine optional bridge nvrx msc)

setup-real-nccl: $(CUDA_TORCH)-$(NEWEST_TORCH) $(MEGATRON) $(VENV)/packages/engine
	$(call on-stubs,$(NEWEST_TORCH)) true

# Stamps are written last, so that an interrupted installation is retried.
$(RUNTIME):
	@$(PYTHON) -c 'import sys; sys.version_info < (3, 11) and sys.exit( \
		"everstep needs Python 3.11 or newer. Choose one with, for example, PYTHON=python3.12.")'
	@echo "torch for $(TORCH); NVIDIA driver: $(or $(DRIVER),none). Set TORCH=cpu or TORCH=cuda to override."
	@echo "Installing torch ($(if $(filter cuda,$(TORCH)),2.7,0.2) GB) and everstep into $(VENV)."
	@test -x $(BIN)/pip || $(PYTHON) -m venv --clear $(VENV)
	@rm -f $(VENV)/.everstep-* $(VENV)/.test-* $(VENV)/.dev-*
	$(if $(filter-out $(TORCH),$(INSTALLED)),$(PIP) uninstall --yes torch)
	@test $(TORCH) = cuda || $(INSTALL) --no-deps torch \
		--index-url $(CPU_INDEX) --retries 2 --timeout 15 \
		|| echo "Cannot install torch from $(CPU_INDEX). Using PyPI's torch instead, with CUDA (2.7 GB)."
	@$(INSTALL) -e '.$(if $(filter cuda,$(TORCH)),[nvidia])'
	@touch $@

# One test needs nvidia-resiliency-ext. Its dependency pynvml is skipped, as it prints a warning in
# every process.
$(STAMP): $(RUNTIME)
	@echo "Installing the optional packages and pytest into $(VENV)."
	@$(INSTALL) -e '.[test]'
	-@$(INSTALL) --no-deps nvidia-resiliency-ext
	@touch $@

$(DEV_STAMP): $(STAMP)
	@echo "Installing the linters and MkDocs into $(VENV)."
	@$(INSTALL) -e '.[dev]'
	@touch $@

# The schemas for the Helm chart's tests. They follow the linters, so that two pips never run at once.
$(KUBE_STAMP): $(DEV_STAMP)
	$(INSTALL) -e '.[kube]'
	rm -f $(VENV)/.kube-*
	touch $@

NEEDS_MICROMAMBA = @command -v micromamba || { echo "$(@D) needs micromamba on PATH."; exit 2; }

$(KUBE_PROGRAMS): | $(STAMP)
	$(NEEDS_MICROMAMBA)
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix $(abspath $(@D)) --channel conda-forge \
		kubernetes-server=$(KUBERNETES) kubernetes-client=$(KUBERNETES) kubernetes-helm=$(HELM)
	touch $@

$(CLUSTER_PROGRAMS): tests/cluster/install.sh | $(STAMP)
	$(NEEDS_MICROMAMBA)
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix $(abspath $(@D)) --channel conda-forge $(CLUSTER_PACKAGES) jq
	tests/cluster/install.sh $(@D)
	touch $@

$(APPTAINER_PROGRAMS): | $(STAMP)
	$(NEEDS_MICROMAMBA)
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix $(abspath $(@D)) --channel conda-forge apptainer=$(APPTAINER)
	touch $@

$(S3_SERVER): | $(CONDA_STAMP)
	$(NEEDS_MICROMAMBA)
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix $(abspath $(@D)) --channel conda-forge seaweedfs=$(SEAWEEDFS)
	touch $@

# conda-forge's Python is common, and lacks some system calls. Stock Megatron imports triton.
$(CONDA_STAMP):
	$(NEEDS_MICROMAMBA)
	micromamba create --yes --quiet --prefix $(abspath $(CONDA)) --channel conda-forge \
		python=$(CONDA_PYTHON) pytorch-cpu=$(CONDA_TORCH) pip
	$(CONDA)/bin/python -m pip install megatron-core==$(NEWEST_MEGATRON) triton
	touch $@

$(COMMIT_STAMP): $(CONDA_STAMP)
	rm -f $(CONDA)/.commit-*
	$(CONDA)/bin/python -m pip uninstall --yes everstep
	$(CONDA)/bin/python -m pip install git+file://$(CURDIR) $(call pinned,hypothesis) $(call pinned,pytest)
	touch $@

# Like NVIDIA's containers, the environment pins all that it has, so installing everstep fails if it
# would replace a package. It has no triton.
$(VENDOR_STAMP):
	$(NEEDS_MICROMAMBA)
	rm -rf $(VENDOR)
	micromamba create --yes --quiet --no-pyc --prefix $(abspath $(VENDOR)) --channel conda-forge \
		python=$(VENDOR_PYTHON) pytorch-cpu=$(VENDOR_TORCH) pip
	$(VENDOR)/bin/python -I -m pip install --quiet megatron-core==$(NEWEST_MEGATRON) $(LOWER_BOUNDS)
	$(VENDOR)/bin/python -I -m pip list --format freeze > $(VENDOR)/pinned.txt
	$(VENDOR)/bin/python -I -m pip install --quiet -c $(VENDOR)/pinned.txt 'everstep[etcd,metrics] @ git+file://$(CURDIR)' \
		$(call pinned,hypothesis) $(call pinned,pytest)
	touch $@

# Installs an add-on of versions.mk into ENVIRONMENT/packages/NAME. The directory gets its name last,
# so that an interrupted installation is retried.
ADD = $(dir $(@D))bin/python -m pip install -qq --no-compile --no-warn-conflicts --target $@.part
define install-add-on
$(if $($*.alone)$($*.with-deps),,$(error versions.mk has no add-on named '$*'))
echo "Installing $@."
rm -rf $@ $@.part
$(if $($*.with-deps),$(ADD) $($*.with-deps))
$(if $($*.alone),$(ADD) --no-deps $($*.alone))
$(if $($*.patch),cd $@.part && $($*.patch))
mv $@.part $@
endef

# The demo uses these two. The others are for tests, which need STAMP anyway.
$(CPU_TORCH): $(VENV)/packages/%: versions.mk $(RUNTIME)
	@$(install-add-on)

# Without this import, all ranks of the first job would compile the same modules at once. Should it
# fail, that job says why. Collecting garbage would only slow it down.
$(MEGATRON): $(VENV)/packages/%: versions.mk $(RUNTIME)
	@$(install-add-on)
	@PYTHONPATH=$@ $(BIN)/python -c 'import gc; gc.disable(); import megatron.training; gc.freeze()' > /dev/null 2>&1 || true

$(VENV)/packages/%: versions.mk $(STAMP)
	@$(install-add-on)

define install-cuda-torch
rm -rf $@ $@.part
$(ADD) --no-deps --requirement $<
mv $@.part $@
endef

$(CUDA_TORCH)-$(NEWEST_TORCH): $(STUB_PINS).txt | $(STAMP)
	$(install-cuda-torch)

$(OLDER_TORCHES:%=$(CUDA_TORCH)-%): $(CUDA_TORCH)-%: $(STUB_PINS)-%.txt | $(STAMP)
	$(install-cuda-torch)

$(CONDA)/packages/%: versions.mk constraints.txt $(CONDA_STAMP)
	@$(install-add-on)

$(VENDOR)/packages/%: versions.mk $(VENDOR_STAMP)
	@$(install-add-on)

$(WORKFLOW_LINTER): | $(STAMP)
	$(NEEDS_MICROMAMBA)
	micromamba create --yes --quiet --prefix $(abspath $(@D)/..) --channel conda-forge actionlint=$(ACTIONLINT)
