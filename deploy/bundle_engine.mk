# Compiles Transformer Engine's torch extension for bundle.mk. Its own setup.py would go online, and
# parse torch's headers again for each of 29 files.

path-of = $(shell $(PYTHON) -c 'import sysconfig; print(sysconfig.get_path("$(1)"))')
TORCH := $(shell $(PYTHON) -c 'import importlib.util as it; print(*it.find_spec("torch").submodule_search_locations)')
CUDA_HOME ?= /usr/local/cuda
INCLUDES := common_headers common_headers/common common_headers/common/include csrc \
	$(TORCH)/include $(TORCH)/include/torch/csrc/api/include $(wildcard $(TORCH)/../nvidia/*/include) \
	$(call path-of,include) $(CUDA_HOME)/include
FLAGS := -O1 -w -fPIC -std=c++20 -fvisibility=hidden -DUSE_C10D_NCCL -DTORCH_API_INCLUDE_EXTENSION_H \
	-DTORCH_EXTENSION_NAME=transformer_engine_torch $(INCLUDES:%=-I%)

extension.so: $(patsubst %.cpp,%.o,$(shell find csrc -name '*.cpp'))
	$(CXX) -shared -s $^ -L$(TORCH)/lib -lc10 -ltorch -ltorch_cpu -ltorch_python -o $@

%.o: %.cpp torch.h.gch
	$(CXX) $(FLAGS) -include torch.h -c $< -o $@

torch.h.gch:
	printf '#include <%s>\n' torch/extension.h ATen/cuda/CUDAContext.h \
		torch/csrc/distributed/c10d/ProcessGroup.hpp > torch.h
	$(CXX) $(FLAGS) -x c++-header torch.h -o $@
