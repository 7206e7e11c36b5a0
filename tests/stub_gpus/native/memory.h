// GPU memory and pinned memory are host memory, of which only the touched pages cost anything.
#pragma once

#include <sys/mman.h>

#include "streams.h"

namespace stub {

struct Range {
  char* start = nullptr;
  size_t size = 0;
  cudaMemoryType type = cudaMemoryTypeUnregistered;
  int device = 0;
  CUmemGenericAllocationHandle allocation = 0;  // Only virtual_memory.h sets it.
};

inline auto& ranges = *new std::map<const void*, Range>;
inline std::atomic<size_t> used_bytes;

// For pageable memory, the result is empty.
inline Range range_of(const void* pointer) {
  Locked locked(lock);
  auto next = ranges.upper_bound(pointer);
  if (next == ranges.begin()) return {};
  const Range& range = std::prev(next)->second;
  return pointer < range.start + range.size ? range : Range{};
}

inline void add_range(void* start, size_t size, cudaMemoryType type,
                      CUmemGenericAllocationHandle allocation = 0) {
  Locked locked(lock);
  ranges[start] = {static_cast<char*>(start), size, type, current_device, allocation};
}

inline void remove_range(void* start) {
  Locked locked(lock);
  ranges.erase(start);
}

constexpr int kUnbacked = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

inline cudaError_t allocate(void** pointer, size_t size, cudaMemoryType type) {
  size = std::max(size, 1ul);
  size_t on_gpu = type == cudaMemoryTypeDevice ? size : 0;
  if (used_bytes + on_gpu > kMemoryBytes) return cudaErrorMemoryAllocation;
  void* start = mmap(nullptr, size, PROT_READ | PROT_WRITE, kUnbacked, -1, 0);
  if (start == MAP_FAILED) return cudaErrorMemoryAllocation;
  used_bytes += on_gpu;
  add_range(start, size, type);
  *pointer = start;
  return cudaSuccess;
}

// NCCL clears hundreds of megabytes that nothing here uses, so whole pages are dropped instead.
inline void fill(void* start, int value, size_t size) {
  if (value == 0 && size % getpagesize() == 0 && madvise(start, size, MADV_REMOVE) == 0) return;
  memset(start, value, size);
}

}  // namespace stub

extern "C" {

cudaError_t cudaMemGetInfo(size_t* available, size_t* total) {
  *available = kMemoryBytes - used_bytes;
  *total = kMemoryBytes;
  return use_context();
}

cudaError_t cudaMalloc(void** pointer, size_t size) {
  return in_context([&] { return allocate(pointer, size, cudaMemoryTypeDevice); });
}

cudaError_t cudaHostAlloc(void** pointer, size_t size, unsigned) {
  return in_context([&] { return allocate(pointer, size, cudaMemoryTypeHost); });
}

// As on a GPU, freeing waits for all streams.
cudaError_t cudaFree(void* pointer) {
  return in_context([&] {
    if (!pointer) return;
    await_device();
    Range range = range_of(pointer);
    if (range.type == cudaMemoryTypeDevice) used_bytes -= range.size;
    remove_range(pointer);
    munmap(pointer, range.size);
  });
}

cudaError_t cudaFreeHost(void* pointer) { return cudaFree(pointer); }

cudaError_t cudaHostRegister(void* pointer, size_t size, unsigned) {
  return in_context([&] {
    if (range_of(pointer).start) return cudaErrorHostMemoryAlreadyRegistered;
    add_range(pointer, size, cudaMemoryTypeHost);
    // As on an H200, no thread can launch while the driver pins, at 2.7 GB/s.
    Locked locked(lock);
    std::this_thread::sleep_for(std::chrono::duration<double>(size / 2.7e9));
    return cudaSuccess;
  });
}

cudaError_t cudaHostUnregister(void* pointer) {
  return in_context([&] {
    if (range_of(pointer).start != pointer) return cudaErrorHostMemoryNotRegistered;
    await_device();
    remove_range(pointer);
    return cudaSuccess;
  });
}

cudaError_t cudaHostGetDevicePointer(void** on_device, void* on_host, unsigned) {
  return in_context([&] { *on_device = on_host; });
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  if (auto error = initialize()) return error;
  Range range = range_of(pointer);
  *attributes = {range.type, range.device, const_cast<void*>(pointer), const_cast<void*>(pointer)};
  return cudaSuccess;
}

// As in CUDA, pageable memory is read before the call returns, and a copy to it blocks.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t size, cudaMemcpyKind,
                            cudaStream_t stream) {
  return in_context([&] {
    Range target = range_of(to);
    if (target.type == cudaMemoryTypeHost) {
      // CUDA refuses a copy that spans two registrations.
      if (static_cast<char*>(to) + size > target.start + target.size) return cudaErrorInvalidValue;
      check_sharing(resolve(stream), nullptr, "a copy to pinned memory");
    }
    if (range_of(from).start) {
      launch(stream, [=] { memmove(to, from, size); });
    } else {
      string staged(static_cast<const char*>(from), size);
      launch(stream, [=, staged = std::move(staged)] { memcpy(to, staged.data(), size); });
    }
    return target.start ? cudaSuccess : cudaStreamSynchronize(stream);
  });
}

cudaError_t cudaMemcpy(void* to, const void* from, size_t size, cudaMemcpyKind kind) {
  if (auto error = cudaMemcpyAsync(to, from, size, kind, default_stream)) return error;
  return cudaStreamSynchronize(default_stream);
}

cudaError_t cudaMemsetAsync(void* start, int value, size_t size, cudaStream_t stream) {
  return in_context([&] { launch(stream, [=] { fill(start, value, size); }); });
}

cudaError_t cudaMemset(void* start, int value, size_t size) {
  return cudaMemsetAsync(start, value, size, default_stream);
}

// NCCL creates a pool for each communicator, but takes nothing from it here.
cudaError_t cudaMemPoolCreate(cudaMemPool_t* pool, const cudaMemPoolProps*) {
  return in_context([&] { *pool = cudaMemPool_t(1); });
}

cudaError_t cudaMemPoolSetAttribute(cudaMemPool_t, cudaMemPoolAttr, void*) { return use_context(); }
cudaError_t cudaMemPoolDestroy(cudaMemPool_t) { return use_context(); }

}  // extern "C"
