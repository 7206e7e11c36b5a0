// The calls that find, describe and choose GPUs, and those that load kernels.
#pragma once

#include <dlfcn.h>

#include "process.h"

namespace stub {

constexpr int kMultiprocessors = 132, kWarpSize = 32;

// Every other feature is absent, so NCCL uses neither NVLS nor GPUDirect.
inline int attribute(int which) {
  switch (which) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR: return kComputeCapability;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN: return 227 << 10;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT: return kMultiprocessors;
    case CU_DEVICE_ATTRIBUTE_WARP_SIZE: return kWarpSize;
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED: return 1;
    default: return 0;
  }
}

}  // namespace stub

extern "C" {

cudaError_t cudaDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) { return cudaDriverGetVersion(version); }

cudaError_t cudaGetDeviceCount(int* count) {
  *count = is_in_bad_fork ? 0 : buses().size();
  return initialize();
}

cudaError_t cudaGetDevice(int* device) {
  *device = current_device;
  return initialize();
}

cudaError_t cudaSetDevice(int device) {
  if (auto error = check_device(device)) return error;
  current_device = device;
  contexts |= 1 << device;
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr which, int) {
  *value = attribute(which);
  return initialize();
}

cudaError_t cudaDeviceGetPCIBusId(char* id, int size, int device) {
  if (auto error = check_device(device)) return error;
  snprintf(id, size, "0000:%02X:00.0", buses()[device]);
  return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (auto error = check_device(device)) return error;
  *properties = {};
  strcpy(properties->name, kName);
  properties->major = kComputeCapability;
  properties->totalGlobalMem = kMemoryBytes;
  properties->multiProcessorCount = kMultiprocessors;
  properties->warpSize = kWarpSize;
  properties->maxThreadsPerBlock = 1024;
  properties->maxThreadsPerMultiProcessor = 2048;
  properties->pciBusID = buses()[device];
  return cudaError_t(cuDeviceGetUuid(&properties->uuid, device));
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 1;
  return cudaSuccess;
}

cudaError_t cudaDeviceEnablePeerAccess(int, unsigned) { return cudaSuccess; }
cudaError_t cudaDeviceSetLimit(cudaLimit, size_t) { return use_context(); }

// torch and NCCL find the driver's functions here. cuda.h renames many of them to NAME_v2.
cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, (string(name) + "_v2").c_str());
  if (!*function) *function = dlsym(RTLD_DEFAULT, name);
  if (result)
    *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

#if CUDA_VERSION < 13000
cudaError_t cudaGetDriverEntryPoint(const char* name, void** function, unsigned long long flags,
                                    cudaDriverEntryPointQueryResult* result) {
  return cudaGetDriverEntryPointByVersion(name, function, CUDA_VERSION, flags, result);
}
#endif

CUresult cuInit(unsigned) { return CUresult(initialize()); }
CUresult cuDriverGetVersion(int* version) { return CUresult(cudaDriverGetVersion(version)); }
CUresult cuCtxGetDevice(CUdevice* device) { return CUresult(cudaGetDevice(device)); }

// Unlike the runtime's call, this does not initialize CUDA, so it tells whether a fork is safe.
CUresult cuDeviceGetCount(int* count) {
  if (!is_initialized) return CUDA_ERROR_NOT_INITIALIZED;
  return CUresult(cudaGetDeviceCount(count));
}

CUresult cuDeviceGet(CUdevice* device, int index) {
  *device = index;
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetAttribute(int* value, CUdevice_attribute which, CUdevice) {
  *value = attribute(which);
  return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid(CUuuid* id, CUdevice device) {
  *id = {};
  id->bytes[15] = buses()[device];
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  *is_active = contexts >> device & 1;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = contexts >> current_device & 1 ? CUcontext(current_device + 1l) : nullptr;
  return CUDA_SUCCESS;
}

// Libraries register their kernels when they are loaded, but none of these can be launched.
void** __cudaRegisterFatBinary(void*) {
  static void* handle;
  return &handle;
}

void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}
int __cudaPushCallConfiguration() { return stub_missing("a CUDA kernel"); }
cudaError_t cudaFuncSetAttribute(const void*, cudaFuncAttribute, int) { return use_context(); }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  return in_context([&] { *attributes = {}; });
}

cudaError_t cudaGetFuncBySymbol(cudaFunction_t* function, const void* symbol) {
  return in_context([&] { *function = cudaFunction_t(symbol); });
}

}  // extern "C"
