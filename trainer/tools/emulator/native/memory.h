// Memory of a GPU and pinned memory of the host, and the checks on who uses them when.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/CPUAllocator.h>

#include <thread>

#include "streams.h"

namespace emulator {

// An operation's use of the bytes [begin, end) of a block.
struct Access {
  int64_t begin, end;
  Launch launch;
  bool writes;
  std::string operation;
};

// One allocation on a GPU.
struct Block {
  c10::Storage host;             // The bytes. Queued kernels share them, and may outlive the block.
  int64_t stream;                // Where it was allocated, and where torch would reuse it.
  std::vector<Access> accesses;  // Those that the host has not waited for.
  std::set<int64_t> recorded;    // The streams that record_stream has named.
};

struct Memory {
  int64_t allocated = 0, peak = 0;
  int64_t reserved = 0;  // As torch's cache would: it grows with `allocated`, until it is emptied.
  std::map<const char*, size_t> pinned;
  std::map<std::pair<std::thread::id, int64_t>, int64_t> workspaces;  // By thread and stream.
} inline& memory = *new Memory;

inline void free_block(void* pointer) {
  std::unique_ptr<Block> block(static_cast<Block*>(pointer));
  std::string found;
  {
    Locked locked(lock);
    memory.allocated -= block->host.nbytes();
    const Clock& clock = clock_of(block->stream, locked);
    for (auto& each : block->accesses)
      if (!is_after(clock, each.launch) && !block->recorded.contains(each.launch.stream))
        found = c10::str("memory of stream ", block->stream, " is freed while ", each.operation,
                         " may still use it on stream ", each.launch.stream);
  }
  if (!found.empty()) report("FREED", found);
}

inline Block* block_of(const c10::DataPtr& data) { return data.cast_context<Block>(free_block); }

inline void count_allocation(int64_t bytes, const Locked&) {
  memory.allocated += bytes;
  memory.peak = std::max(memory.peak, memory.allocated);
  memory.reserved = std::max(memory.reserved, memory.allocated);
}

// As on Hopper, torch keeps 32 MiB for cuBLAS for each thread and stream that multiplies matrices.
inline void use_workspace(int64_t stream) {
  const char* size = getenv("EMULATED_WORKSPACE_BYTES");
  int64_t bytes = size ? atoll(size) : 32 << 20;
  Locked locked(lock);
  if (memory.workspaces.emplace(std::pair(std::this_thread::get_id(), stream), bytes).second)
    count_allocation(bytes, locked);
}

// The bytes of `host`, as an allocation on a GPU.
inline c10::DataPtr on_device(c10::Storage host, int device) {
  Locked locked(lock);
  count_allocation(host.nbytes(), locked);
  void* data = host.mutable_data();
  auto* block = new Block{std::move(host), current_stream(device)};
  return {data, block, free_block, c10::Device(c10::kCUDA, device)};
}

// The bytes of a GPU's storage, for the CPU's kernels. The result keeps the bytes and not the block,
// so the block is freed when a GPU would free it.
inline c10::Storage on_host(const c10::Storage& storage) {
  Block* block = block_of(storage.data_ptr());
  c10::DataPtr data(storage.mutable_data(), new c10::Storage(block ? block->host : storage),
                    [](void* kept) { delete static_cast<c10::Storage*>(kept); }, c10::kCPU);
  return {c10::Storage::use_byte_size_t(), storage.nbytes(), std::move(data),
          c10::GetCPUAllocator(), /*resizable=*/true};
}

inline void record_stream(const c10::DataPtr& data, int64_t stream) {
  Locked locked(lock);
  if (Block* block = block_of(data)) block->recorded.insert(stream);
}

// Notes that an operation uses a tensor, and reports an earlier use that nothing orders before it.
// A strided view counts from its first byte to its last.
inline void note_access(const at::Tensor& tensor, Launch launch, bool writes,
                        const std::string& operation) {
  trace_access(launch.stream, launch.tick, operation, writes, tensor);
  Block* block = block_of(tensor.storage().data_ptr());
  if (!block || !tensor.numel()) return;
  int64_t first = tensor.storage_offset(), last = first, size = tensor.itemsize();
  for (int d = 0; d < tensor.dim(); d++) last += (tensor.size(d) - 1) * tensor.stride(d);
  Access now{first * size, (last + 1) * size, launch, writes, operation};
  auto describe = [](const Access& each) {
    return c10::str(each.operation, each.writes ? " writes" : " reads", " on stream ",
                    each.launch.stream);
  };
  std::string found;
  {
    Locked locked(lock);
    std::erase_if(block->accesses, [&](const Access& earlier) {
      if (is_after(streams.host, earlier.launch)) return true;
      bool conflicts = earlier.begin < now.end && now.begin < earlier.end && (writes || earlier.writes);
      if (conflicts && !is_after(streams.clocks[launch.stream], earlier.launch))
        found = describe(now) + " what " + describe(earlier);
      return earlier.launch.stream == launch.stream && earlier.begin == now.begin &&
             earlier.end == now.end && earlier.writes == writes;
    });
    block->accesses.push_back(std::move(now));
  }
  if (!found.empty()) report("RACE", found + (tensor.is_contiguous() ? "" : " (a strided view)"));
}

inline bool is_pinned(const void* pointer) {
  Locked locked(lock);
  auto* address = static_cast<const char*>(pointer);
  auto found = memory.pinned.upper_bound(address);
  if (found == memory.pinned.begin()) return false;
  --found;
  return address < found->first + found->second;
}

inline bool pin(const void* pointer, size_t bytes) {
  Locked locked(lock);
  return memory.pinned.emplace(static_cast<const char*>(pointer), bytes).second;
}

inline bool unpin(const void* pointer) {
  Locked locked(lock);
  return memory.pinned.erase(static_cast<const char*>(pointer));
}

struct DeviceAllocator : c10::Allocator {
  c10::DataPtr allocate(size_t bytes) override {
    use_device(current_device);
    c10::Storage host(c10::Storage::use_byte_size_t(), bytes, c10::GetCPUAllocator(), true);
    return on_device(std::move(host), current_device);
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
} inline& device_allocator = *new DeviceAllocator;

struct PinnedAllocator : DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    if (!process.contexts) use_device(current_device);
    void* data = aligned_alloc(64, bytes / 64 * 64 + 64);
    pin(data, bytes);
    return {data, data, [](void* data) { unpin(data), free(data); }, c10::kCPU};
  }
} inline& pinned_allocator = *new PinnedAllocator;

}  // namespace emulator
