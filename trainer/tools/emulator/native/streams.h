// Streams: what is ordered after what, and when it runs.
//
// Each stream and the host have a vector clock. Its entry for a stream counts the operations of that
// stream that are known to come first, through events and synchronization. Races are found from the
// clocks alone (memory.h), so timing does not matter to them.
//
// The same clocks schedule the work. An operation runs at once, in the thread that launches it,
// unless something before it is still queued. Only a collective starts a queue, by holding its
// stream until the other ranks have answered. The thread that releases it runs what was queued.
#pragma once

#include <ATen/Parallel.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/Stream.h>

#include <condition_variable>
#include <deque>
#include <functional>
#include <map>
#include <vector>

#include "process.h"
#include "trace.h"

// Of the Python that loads this library.
extern "C" int PyGILState_Check();
extern "C" void* PyEval_SaveThread();
extern "C" void PyEval_RestoreThread(void*);

namespace emulator {

// A launch blocks while so many operations are queued on its stream, as in CUDA.
constexpr size_t kQueueDepth = 1024;

using Clock = std::vector<int64_t>;

// An operation, as the `tick`th of its stream.
struct Launch {
  int64_t stream, tick;
};

inline void join(Clock& clock, const Clock& other) {
  if (clock.size() < other.size()) clock.resize(other.size());
  for (size_t i = 0; i < other.size(); i++) clock[i] = std::max(clock[i], other[i]);
}

inline bool is_after(const Clock& clock, Launch launch) {
  return launch.stream < std::ssize(clock) && clock[launch.stream] >= launch.tick;
}

struct Task {
  int64_t tick;
  Clock after;
  std::function<void()> run;
  bool is_taken;  // By the thread that runs it, or by the collective that holds the stream.
};

// The end of an asynchronous copy, which the host sees only when it has waited for it.
struct Arrival {
  Launch launch;
  std::function<void()> run;
};

struct Streams {
  // By the number of the stream. The default stream of a GPU has the number of that GPU.
  std::vector<Clock> clocks = std::vector<Clock>(kMostDevices);
  Clock host;
  std::map<int64_t, std::deque<Task>> queues;  // None of them is empty.
  std::vector<Arrival> arrivals;
  size_t arriving = 0;  // Arrivals that a thread has taken out of that list, and still runs.
  std::condition_variable progress;
  std::string error;  // Of a queued kernel. As in CUDA, every later synchronization raises it.
} inline& streams = *new Streams;

// The stream of each GPU in this thread, by torch's id, which is 0 for the default stream.
inline thread_local int64_t current_stream_id[kMostDevices];

inline int64_t stream_number(int device, int64_t id) { return id ? id : device; }
inline int64_t stream_number(c10::Stream s) { return stream_number(s.device_index(), s.id()); }
inline int64_t current_stream(int device) { return stream_number(device, current_stream_id[device]); }

// The functions that take a `Locked` need the lock to be held.

inline Clock& clock_of(int64_t stream, const Locked&) {
  join(streams.clocks[stream], streams.host);
  return streams.clocks[stream];
}

inline Clock clock_of(int64_t stream) {
  Locked locked(lock);
  return clock_of(stream, locked);
}

// Whether all operations up to `clock` have run.
inline bool has_reached(const Clock& clock, const Locked&) {
  for (auto& [stream, queue] : streams.queues)
    if (is_after(clock, {stream, queue.front().tick})) return false;
  return true;
}

inline bool is_idle(int64_t stream) {
  Locked locked(lock);
  return has_reached(streams.clocks[stream], locked);
}

inline Launch next_launch(int64_t stream, const Locked& locked) {
  Clock& clock = clock_of(stream, locked);
  if (std::ssize(clock) <= stream) clock.resize(stream + 1);
  return {stream, ++clock[stream]};
}

// Counts an operation that needs no queue.
inline Launch next_launch(int64_t stream) {
  Locked locked(lock);
  return next_launch(stream, locked);
}

// Collectives need Python, so its lock is released meanwhile.
inline void block_until(const std::function<bool(const Locked&)>& condition) {
  if (Locked locked(lock); condition(locked)) return;
  void* python = PyGILState_Check() ? PyEval_SaveThread() : nullptr;
  {
    Locked locked(lock);
    streams.progress.wait(locked, [&] { return condition(locked); });
  }
  if (python) PyEval_RestoreThread(python);
}

// Waits where the emulator must and a GPU need not. The clocks stay, so no race is hidden.
inline void catch_up(const Clock& clock) {
  block_until([&](const Locked& locked) { return has_reached(clock, locked); });
}

// The host waits for all operations up to `clock`.
inline void synchronize(const Clock& clock, bool is_traced = true) {
  if (is_traced) trace_synchronization();
  catch_up(clock);
  std::vector<Arrival> due, later;
  {
    Locked locked(lock);
    TORCH_CHECK(streams.error.empty(), "CUDA error: ", streams.error);
    join(streams.host, clock);
    for (auto& each : streams.arrivals)
      (is_after(clock, each.launch) ? due : later).push_back(std::move(each));
    streams.arrivals.swap(later);
    streams.arriving += due.size();
  }
  if (!due.empty()) {
    c10::InferenceMode without_autograd;
    for (auto& each : due) each.run();
    Locked locked(lock);
    streams.arriving -= due.size();
    streams.progress.notify_all();
  }
  // Another thread may have taken the copies that this one waits for.
  block_until([](const Locked&) { return !streams.arriving; });
}

inline void on_arrival(Launch launch, std::function<void()> run) {
  Locked locked(lock);
  streams.arrivals.push_back({launch, std::move(run)});
}

// Runs queued operations until all that are left wait for a collective.
inline void run_queued() {
  c10::InferenceMode without_autograd;
  c10::impl::ExcludeDispatchKeyGuard without_python(c10::python_ks);
  at::internal::lazy_init_num_threads();
  Locked locked(lock);
  for (;;) {
    auto ready = std::ranges::find_if(streams.queues, [&](auto& entry) {
      const Task& first = entry.second.front();
      return !first.is_taken && has_reached(first.after, locked);
    });
    if (ready == streams.queues.end()) break;
    auto& queue = ready->second;
    queue.front().is_taken = true;
    std::function<void()> run = std::exchange(queue.front().run, nullptr);
    std::string error;
    locked.unlock();
    try {
      run();
    } catch (const c10::Error& raised) {
      error = raised.what_without_backtrace();
    } catch (const std::exception& raised) {
      error = raised.what();
    }
    run = nullptr;
    locked.lock();
    if (streams.error.empty() && !error.empty())
      streams.error = "device-side assert triggered: " + error;
    queue.pop_front();
    if (queue.empty()) streams.queues.erase(ready);
  }
  streams.progress.notify_all();
}

// Queues `run`. If it `holds` its stream, nothing after it runs until it is released.
inline Launch enqueue(int64_t stream, std::function<void()> run, bool holds = false) {
  block_until([&](const Locked&) {
    auto found = streams.queues.find(stream);
    return found == streams.queues.end() || found->second.size() < kQueueDepth;
  });
  Locked locked(lock);
  Clock after = clock_of(stream, locked);
  Launch launch = next_launch(stream, locked);
  bool is_ready = !holds && has_reached(after, locked);
  streams.queues[stream].push_back({launch.tick, std::move(after), std::move(run), holds});
  locked.unlock();
  if (is_ready) run_queued();
  return launch;
}

// Runs `run` in the order of its stream: now if it can.
inline Launch launch_on(int64_t stream, std::function<void()> run) {
  if (!is_idle(stream)) return enqueue(stream, std::move(run));
  run();
  return next_launch(stream);
}

inline Task& task_of(Launch held, const Locked&) {
  return *std::ranges::find(streams.queues[held.stream], held.tick, &Task::tick);
}

// Returns when all that comes before a holding operation has run.
inline void await_turn(Launch held) {
  block_until([&](const Locked& locked) { return has_reached(task_of(held, locked).after, locked); });
}

inline void release(Launch held) {
  {
    Locked locked(lock);
    task_of(held, locked).is_taken = false;
  }
  run_queued();
}

}  // namespace emulator
