# `make gpu-bundle` collects what a machine with torch, but without a network, lacks for the GPU check.
# Where the bundle exists and .venv does not, `make gpu-check` unpacks it for the machine's own Python.

BUNDLE := build/bundle
# The offline machine's Python and major version of CUDA. With the compute capability of its GPUs,
# such as 90, Transformer Engine takes 27 MB instead of 300.
BUNDLE_PYTHON ?= 3.12
BUNDLE_CUDA ?= 13
BUNDLE_ARCH ?=

ENGINE := $(patsubst transformer_engine==%,%,$(filter transformer_engine==%,$(engine.alone)))
DOWNLOAD := $(PYTHON) -m pip download -qq --no-deps --only-binary :all:
FOR_BUNDLE = --python-version $(BUNDLE_PYTHON) --ignore-requires-python \
	$(foreach each,1 2014 _2_24 _2_27 _2_28,--platform manylinux$(each)_$(shell uname -m))
BUNDLED = megatron-core==$(NEWEST_MEGATRON) $(filter einops==%,$(engine.alone)) \
	defusedxml importlib-metadata ml-dtypes nvdlfw-inspect onnx onnx-ir onnxscript $(shell grep -E \
	'^(annotated-types|msgspec|nvidia-ml-py|psutil|pydantic|safetensors|setproctitle|shellingham|typing[-_])' constraints.txt)

gpu-bundle:
	rm -rf $(BUNDLE) $(BUNDLE).part
	$(DOWNLOAD) $(FOR_BUNDLE) --dest $(BUNDLE).part $(BUNDLED)
	$(DOWNLOAD) --dest $(BUNDLE).part $(nvrx.alone)
	$(DOWNLOAD) $(FOR_BUNDLE) --dest $(BUNDLE).part/engine \
		transformer-engine==$(ENGINE) transformer-engine-cu$(BUNDLE_CUDA)==$(ENGINE)
	$(PYTHON) deploy/bundle_engine.py $(BUNDLE).part/engine $(ENGINE) $(BUNDLE_ARCH)
	cd $(BUNDLE).part && XZ_OPT='-T0 -3' tar cJf engine.tar.xz -C engine . && rm -r engine
	mv $(BUNDLE).part $(BUNDLE)

# A container that has its own Transformer Engine keeps it.
HAS_ENGINE := import importlib.util as it; print(it.find_spec("transformer_engine") or "")
UNPACKED = $(BUNDLE)/packages $(if $(shell $(PYTHON) -c '$(HAS_ENGINE)'),,$(BUNDLE)/engine)

$(BUNDLE)/packages:
	for each in $(BUNDLE)/*.whl; do $(PYTHON) -m zipfile --extract $$each $@.part || exit; done
	cd $@.part && $(megatron.patch)
	mv $@.part $@

$(BUNDLE)/engine: $(BUNDLE)/extension.so
	$(PYTHON) -W ignore -m tarfile --extract $(BUNDLE)/engine.tar.xz $@.part
	cp $< $@.part/transformer_engine/transformer_engine_torch$$($(PYTHON) -c \
		'import sysconfig; print(sysconfig.get_config_var("EXT_SUFFIX"))')
	mv $@.part $@

# Transformer Engine's torch extension must be compiled for the machine's torch, with g++ and CUDA's
# headers. To do that in advance, make this file with a PYTHON that has the same Python and torch.
$(BUNDLE)/extension.so:
	@echo "Compiling Transformer Engine's extension, which takes about 8 minutes of CPU time."
	$(PYTHON) -W ignore -m tarfile --extract $(BUNDLE)/engine.tar.xz $@.part
	$(MAKE) -s -j$$(nproc) -C $@.part/source -f $(CURDIR)/deploy/bundle_engine.mk PYTHON=$$(command -v $(PYTHON))
	mv $@.part/source/extension.so $@ && rm -r $@.part
