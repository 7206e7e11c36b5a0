// The driver's virtual memory, for NCCL's buffers and torch's expandable segments.
// An allocation is a file in memory, so that NCCL can pass it to a peer as a descriptor.
#pragma once

#include "memory.h"

namespace stub {

using Handle = CUmemGenericAllocationHandle;

struct Allocation {
  int file;
  size_t gpu_bytes = 0;  // Host memory and a peer's memory do not count.
  CUmemAllocationProp properties = {};
  std::atomic<int> references = 1;
};

inline Allocation* allocation(Handle handle) { return reinterpret_cast<Allocation*>(handle); }
inline void* to_pointer(CUdeviceptr address) { return reinterpret_cast<void*>(address); }

}  // namespace stub

extern "C" {

CUresult cuMemGetAllocationGranularity(size_t* size, const CUmemAllocationProp*,
                                       CUmemAllocationGranularity_flags) {
  *size = 2 << 20;
  return CUDA_SUCCESS;
}

CUresult cuMemCreate(Handle* handle, size_t size, const CUmemAllocationProp* properties,
                     unsigned long long) {
  size_t gpu_bytes = properties->location.type == CU_MEM_LOCATION_TYPE_DEVICE ? size : 0;
  if (used_bytes + gpu_bytes > kMemoryBytes) return CUDA_ERROR_OUT_OF_MEMORY;
  int file = memfd_create("gpu", MFD_CLOEXEC);
  if (ftruncate(file, size)) return CUDA_ERROR_OUT_OF_MEMORY;
  used_bytes += gpu_bytes;
  *handle = Handle(new Allocation{file, gpu_bytes, *properties});
  return CUDA_SUCCESS;
}

CUresult cuMemRelease(Handle handle) {
  if (--allocation(handle)->references) return CUDA_SUCCESS;
  close(allocation(handle)->file);
  used_bytes -= allocation(handle)->gpu_bytes;
  delete allocation(handle);
  return CUDA_SUCCESS;
}

CUresult cuMemAddressReserve(CUdeviceptr* address, size_t size, size_t, CUdeviceptr,
                             unsigned long long) {
  *address = CUdeviceptr(mmap(nullptr, size, PROT_NONE, kUnbacked, -1, 0));
  return CUDA_SUCCESS;
}

CUresult cuMemAddressFree(CUdeviceptr address, size_t size) {
  munmap(to_pointer(address), size);
  return CUDA_SUCCESS;
}

CUresult cuMemMap(CUdeviceptr address, size_t size, size_t, Handle handle, unsigned long long) {
  allocation(handle)->references++;
  mmap(to_pointer(address), size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED,
       allocation(handle)->file, 0);
  add_range(to_pointer(address), size, cudaMemoryTypeDevice, handle);
  return CUDA_SUCCESS;
}

// One call may cover several allocations. The addresses stay reserved.
CUresult cuMemUnmap(CUdeviceptr address, size_t size) {
  for (size_t offset = 0; offset < size;) {
    Range range = range_of(to_pointer(address + offset));
    if (!range.allocation) return CUDA_ERROR_INVALID_VALUE;
    remove_range(range.start);
    cuMemRelease(range.allocation);
    offset += range.size;
  }
  mmap(to_pointer(address), size, PROT_NONE, kUnbacked | MAP_FIXED, -1, 0);
  return CUDA_SUCCESS;
}

CUresult cuMemSetAccess(CUdeviceptr, size_t, const CUmemAccessDesc*, size_t) {
  return CUDA_SUCCESS;
}

// NCCL's other questions are about capabilities.
CUresult cuPointerGetAttribute(void* value, CUpointer_attribute which, CUdeviceptr) {
  *static_cast<int*>(value) = which == CU_POINTER_ATTRIBUTE_MEMORY_TYPE ? CU_MEMORYTYPE_DEVICE : 1;
  return CUDA_SUCCESS;
}

CUresult cuMemRetainAllocationHandle(Handle* handle, void* pointer) {
  *handle = range_of(pointer).allocation;
  if (!*handle) return CUDA_ERROR_INVALID_VALUE;
  allocation(*handle)->references++;
  return CUDA_SUCCESS;
}

CUresult cuMemGetAllocationPropertiesFromHandle(CUmemAllocationProp* properties, Handle handle) {
  *properties = allocation(handle)->properties;
  return CUDA_SUCCESS;
}

CUresult cuMemGetAddressRange(CUdeviceptr* start, size_t* size, CUdeviceptr address) {
  Range range = range_of(to_pointer(address));
  if (start) *start = CUdeviceptr(range.start);
  if (size) *size = range.size;
  return CUDA_SUCCESS;
}

CUresult cuMemExportToShareableHandle(void* file, Handle handle, CUmemAllocationHandleType,
                                      unsigned long long) {
  *static_cast<int*>(file) = fcntl(allocation(handle)->file, F_DUPFD_CLOEXEC, 0);
  return CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(Handle* handle, void* file, CUmemAllocationHandleType) {
  *handle = Handle(new Allocation{fcntl(intptr_t(file), F_DUPFD_CLOEXEC, 0)});
  return CUDA_SUCCESS;
}

}  // extern "C"
