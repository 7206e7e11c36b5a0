// One library that stands in for CUDA's runtime, its driver and NVML, and wraps NCCL.
// build.py adds a failing definition of every function that these files lack.

#include "devices.h"
#include "events.h"
#include "graphs.h"
#include "memory.h"
#include "nccl_calls.h"
#include "nvml.h"
#include "virtual_memory.h"
