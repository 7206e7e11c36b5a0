// Registers the device type "cuda" with a CPU build of torch, and exports what library.py calls.
#include <torch/library.h>

#include "device.h"
#include "kernel.h"

using namespace emulator;

namespace {

// The CPU's kernel would draw from the CPU's generator.
std::tuple<Tensor, Tensor> dropout(const Tensor& input, double p, std::optional<bool> train) {
  Tensor mask = input.new_empty(input.sizes(), input.options().dtype(at::kBool));
  if (!train.value_or(true)) return {input.clone(), mask.fill_(true)};
  return {input.mul(mask.bernoulli_(1 - p)).mul_(p == 1 ? 0 : 1 / (1 - p)), mask};
}

void record_stream_of(Tensor& tensor, c10::Stream stream) {
  record_stream(tensor.storage().data_ptr(), stream_number(stream));
}

void resize_storage(c10::Storage storage, int64_t bytes) {
  c10::Storage host(c10::Storage::use_byte_size_t(), bytes, c10::GetCPUAllocator(), true);
  if (size_t kept = std::min<size_t>(bytes, storage.nbytes())) {
    catch_up(clock_of(current_stream(storage.device().index())));
    memcpy(host.mutable_data(), storage.data(), kept);
  }
  storage.set_data_ptr_noswap(on_device(host, storage.device().index()));
  storage.set_nbytes(bytes);
}

void register_kernels() {
  auto* aten = new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, 0);
  aten->impl("copy_", copy).impl("native_dropout", dropout).impl("record_stream", record_stream_of);
  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findOp(name);
    if (name.name.starts_with("aten::") && op && op->hasSchema() &&
        op->hasKernelForDispatchKey(c10::DispatchKey::CPU) &&
        !op->hasKernelForDispatchKey(c10::DispatchKey::CUDA))
      aten->impl(c10::toString(name).c_str(), torch::CppFunction::makeFromBoxedFunction<&kernel>());
  }
  // These take or return objects of torch, which ctypes cannot convert.
  auto* own = new torch::Library(torch::Library::DEF, "emulator", std::nullopt, __FILE__, 0);
  own->def("default_generator", [](int64_t device) { return default_generator(device); });
  own->def("resize_storage", resize_storage);
}

}  // namespace

extern "C" {

void install(void (*on_report)(const char*, const char*), bool (*is_dead)(int64_t)) {
  process.on_report = on_report;
  process.is_dead = is_dead;
  c10::impl::DeviceGuardImplRegistrar(c10::kCUDA, new DeviceGuard);
  c10::SetAllocator(c10::kCUDA, &device_allocator);
  // torch has already made its stub of the hooks, and keeps it. Ours take its place in memory.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  register_kernels();
  pthread_atfork([] { lock.lock(); }, [] { lock.unlock(); },
                 [] { lock.unlock(), process.contexts = 0; });
}

void stop_callbacks() {
  process.on_report = nullptr;
  process.is_dead = nullptr;
}

// This library has the name of NVIDIA's driver, which programs ask whether CUDA is initialized.
int cuDeviceGetCount(int* count) {
  constexpr int kSuccess = 0, kNotInitialized = 3;
  *count = device_count();
  return process.owner ? kSuccess : kNotInitialized;
}

int64_t get_device_count() { return device_count(); }
int64_t in_bad_fork() { return is_in_bad_fork(); }
int64_t has_context(int64_t device) { return process.contexts >> device & 1; }
void initialize_cuda() { initialize(); }
void forget_initialization() { process.owner = process.contexts = 0; }
int64_t get_device() { return current_device; }
void set_device(int64_t device) { current_device = device; }
int64_t get_stream(int64_t device) { return current_stream_id[device]; }
void set_stream(int64_t device, int64_t id) { current_stream_id[device] = id; }
void add_sleep(int64_t microseconds) { slept_milliseconds += microseconds / 1e3; }

int64_t allocated_bytes() { return memory.allocated; }
int64_t peak_bytes() { return memory.peak; }
int64_t reserved_bytes() { return memory.reserved; }
void reset_peak() { memory.peak = memory.allocated; }
void empty_cache() { memory.reserved = memory.allocated; }
void clear_workspaces() {
  Locked locked(lock);
  for (auto& [user, bytes] : std::exchange(memory.workspaces, {})) memory.allocated -= bytes;
}
int64_t pin_memory(const void* address, int64_t bytes) { return pin(address, bytes); }
int64_t unpin_memory(const void* address) { return unpin(address); }

void start_trace() {
  Locked locked(lock);
  trace.lines.clear();
  trace.is_on = true;
}

// The result is valid until the next call.
const char* stop_trace() {
  static auto& taken = *new std::string;
  Locked locked(lock);
  trace.is_on = false;
  return (taken = std::move(trace.lines)).c_str();
}

// Whether what `stream` launches next runs after the `tick`th operation of the stream `other`.
int64_t waits_for(int64_t stream, int64_t other, int64_t tick) {
  return is_after(clock_of(stream), {other, tick});
}

// Launches an operation that Python carries out, and returns its tick. It reads `tensors`, and writes
// those from `first_written` on. Their bytes stay until it is released, as torch sees to for NCCL.
int64_t hold_stream(int64_t stream, const char* name, c10::TensorImpl** tensors, int64_t count,
                    int64_t first_written) {
  std::vector<Tensor> used;
  std::vector<c10::Storage> bytes;
  for (int64_t i = 0; i < count; i++) {
    used.emplace_back(c10::intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>::reclaim_copy(tensors[i]));
    bytes.push_back(on_host(used[i].storage()));
  }
  Launch launch = enqueue(stream, [bytes] {}, /*holds=*/true);
  for (int64_t i = 0; i < count; i++) {
    record_stream(used[i].storage().data_ptr(), stream);
    note_access(used[i], launch, i >= first_written, name);
  }
  return launch.tick;
}

void await_stream(int64_t stream, int64_t tick) { await_turn({stream, tick}); }
void release_stream(int64_t stream, int64_t tick) { release({stream, tick}); }

void ruin_context(const char* error) {
  Locked locked(lock);
  if (streams.error.empty()) streams.error = error;
}

}  // extern "C"
