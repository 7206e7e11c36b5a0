// What CUDA keeps for a process: the GPUs that it sees, its contexts and its errors.
#pragma once

#include <cuda.h>
#include <cuda_runtime_api.h>
#include <pthread.h>

#include <atomic>
#include <cstring>
#include <mutex>
#include <sstream>
#include <vector>

#include "files.h"

namespace stub {

// One lock guards all state, and no kernel runs while it is held. State is never destroyed, since
// other threads may still use it while the process exits.
inline std::mutex& lock = *new std::mutex;
using Locked = std::unique_lock<std::mutex>;

inline std::atomic<bool> is_initialized, is_in_bad_fork;
inline std::atomic<int> contexts;  // One bit for each GPU.
inline std::atomic<cudaError_t> sticky_error;
inline thread_local cudaError_t last_error;
inline thread_local int current_device;

constexpr int kFirstBus = 0xa0;  // As in topology.xml.
constexpr int kComputeCapability = 9;
constexpr size_t kMemoryBytes = 80ul << 30;
constexpr char kName[] = "Stub H100";

inline int installed_gpus() {
  const char* count = getenv("EMULATED_GPUS");
  return count ? atoi(count) : 0;
}

inline std::vector<int> read_visible_buses() {
  std::vector<int> found;
  if (const char* visible = getenv("CUDA_VISIBLE_DEVICES")) {
    std::istringstream entries(visible);
    for (int index; entries >> index && 0 <= index && index < installed_gpus(); entries.ignore()) {
      found.push_back(kFirstBus + index);
    }
  } else {
    for (int index = 0; index < installed_gpus(); index++) found.push_back(kFirstBus + index);
  }
  return found;
}

// The PCI bus of each visible GPU. As in CUDA, CUDA_VISIBLE_DEVICES counts until the first use.
inline const std::vector<int>& buses() {
  static auto& all = *new std::vector(read_visible_buses());
  return all;
}

inline cudaError_t remember(cudaError_t error) {
  if (error && error != cudaErrorNotReady) last_error = error;
  return error;
}

inline cudaError_t initialize() {
  if (!is_initialized.exchange(true))
    pthread_atfork(nullptr, nullptr, [] { is_in_bad_fork = true; });
  if (is_in_bad_fork) return remember(cudaErrorInitializationError);
  return buses().empty() ? remember(cudaErrorNoDevice) : cudaSuccess;
}

inline cudaError_t check_device(int device) {
  if (auto error = initialize()) return error;
  return size_t(device) < buses().size() ? cudaSuccess : remember(cudaErrorInvalidDevice);
}

// Creates the current GPU's context, and returns the error that has ruined it, if any.
inline cudaError_t use_context() {
  if (auto error = initialize()) return error;
  contexts |= 1 << current_device;
  return remember(sticky_error);
}

// Runs the body of a call that needs a working context. The body may return an error.
template <class Body>
cudaError_t in_context(Body body) {
  if (auto error = use_context()) return error;
  if constexpr (std::is_void_v<decltype(body())>) {
    body();
  } else if (auto error = body()) {
    return remember(error);
  }
  return remember(sticky_error);
}

}  // namespace stub

using namespace stub;

extern "C" {

// From now on all calls fail, as after an ECC error or a failed assertion in a kernel.
void stub_ruin_context(cudaError_t error) { sticky_error = error; }

int stub_missing(const char* name) {
  report("MISSING", string("the stubs lack ") + name);
  return remember(cudaErrorNotSupported);
}

cudaError_t cudaPeekAtLastError() { return sticky_error ? sticky_error.load() : last_error; }

cudaError_t cudaGetLastError() {
  cudaError_t error = cudaPeekAtLastError();
  last_error = cudaSuccess;
  return error;
}

// These are CUDA's own words, by which everstep classifies failures.
const char* cudaGetErrorString(cudaError_t error) {
  switch (error) {
    case cudaSuccess: return "no error";
    case cudaErrorMemoryAllocation: return "out of memory";
    case cudaErrorInitializationError: return "initialization error";
    case cudaErrorInvalidValue: return "invalid argument";
    case cudaErrorInvalidDevice: return "invalid device ordinal";
    case cudaErrorNoDevice: return "no CUDA-capable device is detected";
    case cudaErrorAssert: return "device-side assert triggered";
    case cudaErrorIllegalAddress: return "an illegal memory access was encountered";
    case cudaErrorECCUncorrectable: return "uncorrectable ECC error encountered";
    default: return "operation not supported";
  }
}

const char* cudaGetErrorName(cudaError_t error) { return cudaGetErrorString(error); }

CUresult cuGetErrorString(CUresult error, const char** text) {
  *text = cudaGetErrorString(cudaError_t(error));
  return CUDA_SUCCESS;
}

}  // extern "C"
