// Streams. Work runs at once in the thread that launches it. If it has to wait, it is queued with
// all that follows, and one thread of the process polls the queues.
#pragma once

#include <signal.h>

#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <set>
#include <thread>
#include <utility>

#include "process.h"

// It is called until it returns true, and must not block.
using Work = std::function<bool()>;

struct CUstream_st {
  std::deque<Work> queue;
  std::atomic<uint64_t> queued = 0, done = 0;
  int priority = 0;
  cudaGraph_t capture = nullptr;
  std::set<const void*> owners;  // The live communicators to which torch has given this stream.
  std::set<string> reported;
};

struct CUgraph_st {
  uint64_t id;
  std::set<cudaStream_t> capturing;
  std::vector<Work> works;
  std::vector<cudaUserObject_t> objects;
  int references = 1;
};

namespace stub {

constexpr size_t kMostQueued = 1024;  // As on a GPU, the next launch blocks the host.
using Clock = std::chrono::steady_clock;

inline auto& queues_changed = *new std::condition_variable;
inline auto& busy_streams = *new std::set<cudaStream_t>;
inline const cudaStream_t default_stream = new CUstream_st;

inline cudaStream_t resolve(cudaStream_t stream) {
  bool is_default = !stream || stream == cudaStreamLegacy || stream == cudaStreamPerThread;
  return is_default ? default_stream : stream;
}

inline bool is_idle(cudaStream_t stream) {
  return stream->done == stream->queued && !stream->capture;
}

// Runs a queue up to the first work that waits, and returns whether any has ended.
inline bool advance_queue(cudaStream_t stream, Locked& locked) {
  uint64_t before = stream->done;
  while (!stream->queue.empty()) {
    Work& work = stream->queue.front();
    locked.unlock();
    bool is_done = sticky_error || work();
    if (is_done) work = nullptr;  // Its tensors must be destroyed without the lock.
    locked.lock();
    if (!is_done) break;
    stream->queue.pop_front();
    stream->done++;
  }
  if (stream->queue.empty()) busy_streams.erase(stream);
  return stream->done != before;
}

inline void poll_queues() {
  using namespace std::chrono_literals;
  // Signals are for the program's own threads.
  sigset_t all;
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, nullptr);
  Locked locked(lock);
  for (auto pause = 0us;;) {
    queues_changed.wait(locked, [] { return !busy_streams.empty(); });
    bool has_advanced = false;
    for (auto* stream : std::set(busy_streams)) has_advanced |= advance_queue(stream, locked);
    if (has_advanced) {
      pause = 0us;
      queues_changed.notify_all();
    } else {
      // There are more ranks than cores, and the awaited one needs the CPU.
      pause = std::min(pause + 200us, 10000us);
      queues_changed.wait_for(locked, pause);
    }
  }
}

inline void enqueue(cudaStream_t stream, Work work) {
  stream = resolve(stream);
  if (stream->capture) return stream->capture->works.push_back(std::move(work));
  if (is_idle(stream) && work()) return;
  Locked locked(lock);
  static bool has_thread = false;
  if (!std::exchange(has_thread, true)) std::thread(poll_queues).detach();
  queues_changed.wait(locked, [&] { return stream->queue.size() < kMostQueued; });
  stream->queue.push_back(std::move(work));
  stream->queued++;
  if (busy_streams.insert(stream).second) queues_changed.notify_all();
}

// Enqueues work that never waits.
inline void launch(cudaStream_t stream, std::function<void()> run) {
  enqueue(stream, [run = std::move(run)] {
    run();
    return true;
  });
}

inline void await(cudaStream_t stream, uint64_t position) {
  Locked locked(lock);
  queues_changed.wait(locked, [&] { return stream->done >= position; });
}

inline void await_device() {
  std::map<cudaStream_t, uint64_t> positions;
  Locked locked(lock);
  for (auto* stream : busy_streams) positions[stream] = stream->queued;
  locked.unlock();
  for (auto [stream, position] : positions) await(stream, position);
}

// torch hands out 32 streams in turn, so `user` may get one that a communicator still has.
inline void check_sharing(cudaStream_t stream, const void* user, const char* name) {
  Locked locked(lock);
  bool has_other_owner = stream->owners.size() > stream->owners.count(user);
  if (has_other_owner && stream->reported.insert(name).second) {
    report("SHARED_STREAM", string(name) + " shares the stream of a live communicator");
  }
}

}  // namespace stub

extern "C" {

// For operators.cpp.
bool stub_is_idle(cudaStream_t stream) { return is_idle(resolve(stream)); }
void stub_launch(cudaStream_t stream, std::function<void()> run) { launch(stream, std::move(run)); }

// The kernel of `torch.cuda._sleep`.
void stub_sleep(cudaStream_t stream, double seconds) {
  enqueue(stream, [seconds, began = std::optional<Clock::time_point>()]() mutable {
    if (!began) began = Clock::now();
    return Clock::now() - *began >= std::chrono::duration<double>(seconds);
  });
}

cudaError_t cudaDeviceSynchronize() { return in_context(await_device); }

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  if (least) *least = 0;
  if (greatest) *greatest = -5;
  return use_context();
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int priority) {
  return in_context([&] { *stream = new CUstream_st{.priority = priority}; });
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamCreate(cudaStream_t* stream) { return cudaStreamCreateWithFlags(stream, 0); }

// The stream stays, since events and queued work may point to it.
cudaError_t cudaStreamDestroy(cudaStream_t) { return use_context(); }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  return in_context([&] { *priority = resolve(stream)->priority; });
}

cudaError_t cudaStreamGetId(cudaStream_t stream, unsigned long long* id) {
  return in_context([&] { *id = uintptr_t(resolve(stream)); });
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  stream = resolve(stream);
  if (stream->capture) return remember(cudaErrorStreamCaptureUnsupported);
  return in_context([&] { await(stream, stream->queued); });
}

cudaError_t cudaStreamQuery(cudaStream_t stream) {
  return in_context([&] { return is_idle(resolve(stream)) ? cudaSuccess : cudaErrorNotReady; });
}

cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  return in_context([&] { launch(stream, [=] { function(argument); }); });
}

}  // extern "C"
