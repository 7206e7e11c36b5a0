// What CUDA keeps for a process: how many GPUs it sees, which one each thread uses, and on which it
// has a context. Reports of the emulator leave through here too.
#pragma once

#include <c10/util/Exception.h>
#include <unistd.h>

#include <mutex>
#include <set>
#include <sstream>
#include <string>

namespace emulator {

constexpr int kMostDevices = 16;

// One lock guards all state. Nothing that may need Python's lock runs while it is held: no report,
// no kernel, and no destructor of a tensor.
inline std::mutex& lock = *new std::mutex;
using Locked = std::unique_lock<std::mutex>;

// State is never destroyed, since other threads may still use it while the process exits.
struct Process {
  pid_t owner = 0;   // The process that initialized CUDA. Its children cannot use it.
  int devices = 0;   // Fixed when CUDA is initialized.
  int contexts = 0;  // One bit for each GPU.
  std::set<std::string> reported;
  void (*on_report)(const char* kind, const char* text) = nullptr;
  bool (*is_dead)(int64_t device) = nullptr;
} inline& process = *new Process;

// As in CUDA, a new thread uses the first GPU.
inline thread_local int current_device = 0;

// Reports something that raises no error on a GPU either. Each text is reported once.
inline void report(const char* kind, const std::string& text) {
  {
    Locked locked(lock);
    if (!process.reported.insert(text).second) return;
  }
  if (process.on_report) process.on_report(kind, text.c_str());
}

// As in CUDA, CUDA_VISIBLE_DEVICES counts until the first use, and up to its first invalid entry.
inline int device_count() {
  if (process.owner) return process.devices;
  const char* installed = getenv("EMULATED_GPUS");
  const char* visible = getenv("CUDA_VISIBLE_DEVICES");
  int present = installed ? atoi(installed) : 0;
  if (!visible) return present;
  std::istringstream entries(visible);
  int count = 0, index;
  while (entries >> index && 0 <= index && index < present) {
    count++;
    entries.ignore();
  }
  return count;
}

inline bool is_in_bad_fork() { return process.owner && process.owner != getpid(); }

inline void initialize() {
  process.devices = device_count();
  if (!process.owner) process.owner = getpid();
}

// Creates the context of a GPU, unless it exists. A context takes half a gigabyte of a real one.
inline void use_device(int device) {
  if (process.contexts >> device & 1) return;
  TORCH_CHECK(device_count(), "No CUDA GPUs are available");
  TORCH_CHECK(device < device_count(), "CUDA error: invalid device ordinal ", device);
  TORCH_CHECK(!is_in_bad_fork(), "Cannot re-initialize CUDA in forked subprocess");
  TORCH_CHECK(!process.is_dead || !process.is_dead(device), "CUDA error: unspecified launch failure");
  initialize();
  bool is_second = process.contexts;
  process.contexts |= 1 << device;
  if (is_second) report("CONTEXT", c10::str("this process also uses GPU ", device));
}

}  // namespace emulator
