// A record of what the host launches and when it waits, as lines that trace.py reads.
#pragma once

#include <ATen/core/Tensor.h>
#include <pthread.h>
#include <unistd.h>

#include <atomic>
#include <string_view>

#include "process.h"

namespace emulator {

struct Trace {
  std::atomic<bool> is_on = false;
  std::string lines;
} inline& trace = *new Trace;

inline void add_to_trace(const std::string& line) {
  Locked locked(lock);
  trace.lines += line + '\n';
}

// One tensor of an operation. The default stream of every GPU has the number 0 here.
inline void trace_access(int64_t stream, int64_t tick, const std::string& operation, bool writes,
                         const at::Tensor& tensor) {
  if (!trace.is_on) return;
  add_to_trace(c10::str(stream < kMostDevices ? 0 : stream, '\t', tick, '\t', operation, '\t',
                        writes ? "writes" : "reads", '\t', tensor.scalar_type(), tensor.sizes()));
}

// Whether this is the main thread or one of autograd's. Only their waits for events are traced.
inline bool is_training_thread() {
  char name[16] = "";
  pthread_getname_np(pthread_self(), name, sizeof name);
  return gettid() == getpid() || std::string_view(name).rfind("pt_autograd", 0) == 0;
}

inline void trace_synchronization() {
  if (trace.is_on) add_to_trace("synchronize");
}

}  // namespace emulator
