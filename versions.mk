# The versions of everything that the Makefile installs, apart from .venv's own in constraints.txt.

# $(call pinned,NAME) is the requirement that constraints.txt has for NAME.
pinned = $(shell grep '^$(1)==' constraints.txt)

NEWEST_MEGATRON := 0.21.0
OLDEST_MEGATRON := 0.17.0
CONDA_PYTHON := 3.13
CONDA_TORCH := 2.14.1
KUBERNETES := 1.34.3
HELM := 4.2.0
# The other programs of tests/cluster. containerd and iptables are Debian's.
CLUSTER_PACKAGES := cni-plugins=1.3.0 coredns=1.8.4 runc=1.4.1
APPTAINER := 1.4.5
SEAWEEDFS := 4.18
ACTIONLINT := 1.7.12

# .venv-vendor has exactly the lower bounds of pyproject.toml, and a click that is as old as its typer.
VENDOR_PYTHON := 3.12
VENDOR_TORCH := 2.7.1
LOWER_BOUNDS = click==8.1.7 $(shell \
	sed -nE '/^(dependencies|metrics) =/,/^]/s/^ *"(.*)>=([^"]*)".*/\1==\2/p' pyproject.toml)

# Add-ons are packages that must stay out of an environment, because Megatron imports them wherever
# it finds them, or because the environment has another version. `make ENVIRONMENT/packages/NAME`
# installs one into that directory, from these variables:
#
#   NAME.alone      pip's arguments for packages without their dependencies, such as a second torch
#   NAME.with-deps  pip's arguments for packages with their dependencies
#   NAME.patch      a command to run in the directory afterwards

# Megatron for .venv. megatron-core asks for Python 3.12, but only needs typing.override from
# it, and enums that are pickled by value. Debian 12's Python 3.11.2 pickles them by name, with which
# Megatron refuses its own checkpoints. A torch with CUDA has a matching triton, which ours must not hide.
ENUMS_BY_VALUE := import enum, signal; \
	enum.Enum.__reduce_ex__ = signal.Signals.__reduce_ex__ = lambda it, _: (type(it), (it.value,))
megatron.alone = --ignore-requires-python megatron-core==$(NEWEST_MEGATRON) \
	$$($(BIN)/python -I -c 'import triton' 2>/dev/null || echo $(call pinned,triton))
megatron.patch = find megatron -name '*.py' \
	-exec sed -i '/^from typing import .*override/s/typing/typing_extensions/' {} + \
	&& echo '$(ENUMS_BY_VALUE)' >> megatron/core/safe_globals.py

# The oldest wheel that contains megatron.training.
oldest-megatron.alone = megatron-core==$(OLDEST_MEGATRON)
megatron19.alone = megatron-core==0.19.2

oldest-protobuf.alone = $(filter protobuf==%,$(LOWER_BOUNDS))

# The lower bounds for .venv. megatron-core imports tensorboard, whose version in .venv needs a newer
# protobuf, and transformers, which needs a newer safetensors. .venv-vendor has the old one.
vendor.with-deps = $(filter-out safetensors==%,$(LOWER_BOUNDS))
vendor.alone = tensorboard==2.18.0

# For .venv-vendor: the triton of its torch, and the first that stock Megatron imports without a GPU.
triton33.alone = triton==3.3.1
triton.alone = triton==3.4.0

cpu-torch.alone = $(call pinned,torch) --index-url $(CPU_INDEX) --retries 2 --timeout 15

# Transformer Engine's Python code. The GPU emulator replaces its kernels.
engine.alone = transformer_engine==2.21.0 einops==0.8.2

# megatron-core 0.19 and 0.20 work with this release of Muon, and 0.21 with no release.
muon.alone = emerging-optimizers==0.3.0 absl-py==2.5.1

optional.with-deps = $(foreach each,tensorboard transformers wandb,$(call pinned,$(each)))

# Megatron Bridge, its older transformers, and the imports of its loop that `optional` lacks.
bridge.alone = megatron-bridge==0.8.0 transformers==5.23.0 peft==0.21.0 accelerate==1.16.0 \
	omegaconf==2.3.1 antlr4-python3-runtime==4.9.3 \
	nvidia-modelopt==0.49.0 nvidia-ml-py==13.620.70 pulp==3.3.2 scipy==1.18.1 \
	datasets==5.2.0 dill==0.4.1 multiprocess==0.70.19 pandas==3.1.2 pyarrow==27.0.0 python-dateutil==4.0.0

# MLflow's client with a store in SQLite. Only `make chaos` needs these two.
mlflow.with-deps = mlflow-skinny==3.19.0 sqlalchemy alembic $(call pinned,protobuf)
py-spy.alone = py-spy==0.4.4

loaders.alone = megatron-energon==7.4.1 torchdata==0.11.0 webdataset==1.0.2
loaders.with-deps = braceexpand click filetype multi-storage-client pillow rapidyaml requests

# NVIDIA's Multi-Storage Client, for msc://.
msc.with-deps = 'multi-storage-client[boto3]==1.7.0'

# The last transformers 4, which must read exports as transformers 5 does.
transformers4.alone = transformers==4.57.6 huggingface-hub==0.36.2 tokenizers==0.22.2

# The wheels are for Python 3.12 and 3.14 with glibc 2.39, but we use none of their compiled modules.
nvrx.alone = --python-version 3.14 --platform manylinux_2_39_$(shell uname -m) nvidia-resiliency-ext==0.7.1
nvrx.with-deps = defusedxml httpx nvidia-ml-py
