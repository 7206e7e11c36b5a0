# The parts of `make chaos`, which run the tests with the marker `chaos` and the folders that CI leaves
# out. Each part is sized for about an hour on two cores, so split one that grows beyond that.

MEGATRON_AREAS := recoveries guests shrinking state operations lifecycle scripts
REAL_NCCL_PARTS := $(addprefix chaos-real-nccl-,$(OLDER_TORCHES) $(NEWEST_TORCH))
CHAOS_PARTS := $(REAL_NCCL_PARTS) $(addprefix chaos-,$(MEGATRON_AREAS) long-run planted conformance combinations healthy flags \
	next-megatron marathon-slurm marathon-kubernetes versions gpu-check first-day one-gpu kubernetes cluster slurm mounts buckets simulation properties \
	weights engine rest $(if $(MEGATRON_LM),nvidia-cases))
.PHONY: $(CHAOS_PARTS) chaos-real-nccl chaos-nvidia-cases

# Real jobs, with a part for each folder of tests/megatron.

$(MEGATRON_AREAS:%=chaos-%): chaos-%: $(STAMP) conda-setup $(CONDA)/packages/loaders
	$(call conda-pytest) -m chaos tests/megatron/$*

chaos-scripts: $(CONDA)/packages/mlflow

chaos-long-run: $(STAMP) conda-setup
	$(call conda-pytest) -m chaos tests/megatron/long_run

# EVERSTEP_SEED is the first of 60 seeds.
chaos-planted: $(STAMP) conda-setup
	$(call conda-pytest) -s -m chaos tests/megatron/planted

# EVERSTEP_SEED chooses the troubles. Both need root, and Slurm needs `make system-tools`.
MARATHON := tests/e2e/marathon
MARATHON_ON_KUBERNETES := $(MARATHON)/test_marathon_on_kubernetes.py
MARATHON_PYTEST = env EVERSTEP_SEED=$(or $(EVERSTEP_SEED),0) EVERSTEP_TROUBLES=$(EVERSTEP_TROUBLES) \
	$(call path,$(MEGATRON) $(1)) $(PYTEST) -s --show-capture=no -m chaos

chaos-marathon-slurm: $(MEGATRON) $(VENV)/packages/engine $(VENV)/packages/nvrx
	$(SUDO) $(call MARATHON_PYTEST,$(VENV)/packages/nvrx) $(MARATHON) --ignore $(MARATHON_ON_KUBERNETES)

chaos-marathon-kubernetes: $(CLUSTER) $(VENV)/packages/engine $(VENV)/packages/nvrx
	$(if $(HAS_CGROUP_V1),$(APT_INSTALL) buildah debootstrap)
	$(CLUSTER_SUDO) $(MARATHON_PYTEST) $(MARATHON_ON_KUBERNETES)

HEALTHY_JOBS := tests/gpu/conformance/test_healthy_jobs.py

chaos-conformance: $(STAMP) conda-setup
	$(CONFORMANCE) -m chaos -k 'not combination' --ignore $(HEALTHY_JOBS)

chaos-combinations: $(STAMP) conda-setup
	$(CONFORMANCE) -m chaos -k combination --ignore $(HEALTHY_JOBS)

# EVERSTEP_SEED is the first seed.
chaos-healthy: $(STAMP) conda-setup
	$(call conda-pytest,$(CONDA)/packages/nvrx) -m chaos $(HEALTHY_JOBS)

# EVERSTEP_SEED moves each job to another story. NVIDIA's cases need a checkout in MEGATRON_LM.
SWEEP = $(call conda-pytest,$(1) $(addprefix $(CONDA)/packages/,nvrx optional)) -m 'chaos or not chaos'

chaos-flags: $(STAMP) conda-setup
	$(call SWEEP) tests/gpu/sweep/test_flags.py

chaos-nvidia-cases: $(STAMP) conda-setup
	$(if $(PRETRAIN_GPT),,$(error MEGATRON_LM must name a checkout of Megatron-LM, but '$(MEGATRON_LM)' has no pretrain_gpt.py))
	$(MAKE) -C $(MEGATRON_LM)/megatron/core/datasets PATH="$(abspath $(CONDA))/bin:$$PATH"
	MEGATRON_LM=$(abspath $(MEGATRON_LM)) $(call SWEEP,$(MEGATRON_LM)) tests/gpu/sweep/test_nvidia_cases.py

chaos-next-megatron: $(STAMP) conda-setup
	$(call conda-pytest) -s -m chaos tests/gpu/next_megatron

# torch's CUDA build and NVIDIA's NCCL on stub GPUs, with a part for each version of torch.

FIRST_DAY := tests/gpu/real_nccl/test_first_day.py
ONE_GPU := tests/gpu/real_nccl/test_one_gpu.py

chaos-real-nccl:
	@$(PYTHON) -m tests.suites $(REAL_NCCL_PARTS)

$(REAL_NCCL_PARTS): chaos-real-nccl-%: $(CUDA_TORCH)-% $(MEGATRON) $(VENV)/packages/engine
	$(call on-stubs,$*) $(PYTEST) -m 'chaos or not chaos' tests/gpu/real_nccl --ignore $(FIRST_DAY) --ignore $(ONE_GPU)

# `everstep verify` and the GPU check, on both of torch's NCCL backends.
chaos-first-day: setup-real-nccl $(CUDA_TORCH)-2.14
	$(call on-stubs,$(NEWEST_TORCH)) $(PYTEST) -m chaos $(FIRST_DAY)
	$(call on-stubs,2.14) $(PYTEST) -m chaos $(FIRST_DAY)

# The demo, the GPU check, its bundle and the benchmark on one stub GPU. MEGATRON_LM is for the last.
chaos-one-gpu: setup-real-nccl $(CUDA_TORCH)-2.14 $(VENV)/packages/nvrx
	$(call on-stubs,2.14) $(PYTEST) -m chaos $(ONE_GPU)

# Versions, clusters and simulations.

chaos-versions: setup-all conda-setup
	@$(PYTHON) -m tests.suites test-add-ons test-newest-versions test-vendor test-vendor-all

chaos-gpu-check:
	$(MAKE) gpu-check CPU=1

# Some of these continue the job that CI's tests begin.
chaos-kubernetes: setup-all
	$(call path,$(MEGATRON)) $(PYTEST) -m 'chaos or not chaos' tests/e2e/kubernetes

chaos-cluster: $(CLUSTER)
	$(CLUSTER_SUDO) env $(call path,$(MEGATRON)) $(PYTEST) -m chaos tests/cluster

chaos-slurm: $(MEGATRON) $(VENV)/packages/engine $(APPTAINER_PROGRAMS)
	$(if $(shell command -v slurmctld),$(SUDO)) env $(call path,$(MEGATRON)) $(PYTEST) -m chaos tests/e2e/slurm

chaos-mounts: $(STAMP)
	$(SUDO) env $(call path) $(PYTEST) -m chaos tests/mounts

chaos-buckets: $(STAMP) conda-setup
	$(BUCKETS) -m chaos

chaos-simulation: $(STAMP)
	EVERSTEP_SIM_SEEDS=2000 $(PYTEST) -n auto tests/simulated/jobs -k "not test_sdc_simulation"
	EVERSTEP_SIM_SEEDS=1000 $(PYTEST) -n 2 -rP tests/simulated/jobs/test_sdc_simulation.py

chaos-properties: setup-all
	EVERSTEP_SEARCH=20 $(PYTEST) -n auto -m hypothesis

PYTEST_IN_PAIRS = $(PYTEST) -n 2 --dist loadfile

chaos-weights: setup-all $(VENV)/packages/transformers4
	$(PYTEST_IN_PAIRS) -m 'chaos or not chaos' tests/e2e/weights

# The kernels of the emulated Transformer Engine, and stock Megatron on them.
chaos-engine: conda-setup
	$(call conda-pytest) -m 'chaos or not chaos' tests/gpu/transformer_engine
	$(call conda-pytest) -m chaos tests/gpu/stock_megatron

# Scripts, torchrun, the emulator and whatever else no other part names.
chaos-rest: setup-all $(VENV)/packages/py-spy
	$(call path,$(MEGATRON)) $(PYTEST_IN_PAIRS) -m chaos tests \
		$(addprefix --ignore ,$(MARATHON) tests/e2e/kubernetes tests/e2e/slurm \
		tests/cluster tests/e2e/weights tests/mounts tests/integration/processes)
	$(PYTEST) -m chaos tests/integration/processes

# The suites of chaos-versions.

.PHONY: test-add-ons test-newest-versions test-vendor test-vendor-all

test-add-ons: conda-setup $(MUON)
	$(call conda-pytest,$(OLDEST)) -m chaos tests/megatron/scripts/test_any_version.py
	$(call conda-pytest,$(MUON)) -m chaos $(addprefix tests/megatron/,state/test_muon.py scripts/test_reference_model.py)
	$(call conda-pytest,$(CONDA)/packages/nvrx) -m chaos \
		$(addprefix tests/megatron/,state/test_asynchronous_saves.py recoveries/test_nvlink_domains.py operations/test_documents_and_bad_gpus.py \
		recoveries/test_root_causes.py recoveries/test_dying_neighbors.py)

test-newest-versions: conda-setup
	$(call conda-pytest) $(MEGATRON_RECOVERY_TESTS)

# A job whose two nodes talk through etcd, with the old packages of a vendor's container.
TWO_NODE_TEST := tests/megatron/recoveries/test_separate_processes.py::test_sigterm_to_all_processes_on_all_hosts_saves_the_job
test-vendor: $(STAMP) $(MEGATRON) $(VENV)/packages/engine
	$(if $(filter 3.11 3.12,$(shell $(BIN)/python -c '$(SAY_VERSION)')), \
		make $(VENV)/packages/vendor && $(call path,$(VENV)/packages/vendor $(MEGATRON)) $(PYTEST) -m chaos $(TWO_NODE_TEST), \
		@echo "Skipped, because the oldest packages have no wheels for this Python.")

# The test that is left out needs a click that captures standard error separately.
test-vendor-all: $(STAMP) $(VENDOR)/packages/triton $(VENDOR)/packages/triton33
	$(call vendor-pytest,triton) -m 'chaos or not chaos' $(TWO_NODE_TEST) tests/integration/store/test_conformance.py
	$(call vendor-pytest,triton33) -m chaos tests/unit/ntp/common/test_without_triton.py
	$(call vendor-pytest,triton) $(addprefix tests/unit/,elastic/checkpoint elastic/protocol trainer/config) \
		--ignore tests/unit/trainer/config/test_input_limits.py \
		tests/megatron/recoveries/test_on_several_hosts.py
	$(call vendor-pytest,triton) -m chaos tests/megatron/recoveries/test_same_bits_as_stock.py::test_a_node_and_its_buddy_are_lost
