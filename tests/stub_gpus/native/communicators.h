// What the stubs know about NCCL's live communicators, and how their connections break.
#pragma once

#include <algorithm>
#include <memory>

#include "nccl_library.h"
#include "streams.h"

namespace stub {

inline bool is_set(const char* variable, const string& value) {
  const char* found = getenv(variable);
  return found && found == value;
}

struct Communicator {
  ncclComm_t handle;
  string path;  // The names of its files begin with this, in all of its ranks.
  int rank, size;
  // A network reports a peer that has died or aborted, whereas NVLink just waits.
  bool is_on_network = is_set("STUB_REMOTE_ERRORS", "1") ||
                       (is_set("NCCL_NET", "Socket") && is_set("NCCL_P2P_DISABLE", "1"));
  std::atomic<bool> is_broken = false;
  int splits = 0;
  std::map<string, int> transfers;  // How many have begun on each link.
  std::set<cudaStream_t> streams;

  string pid_file(int member) const { return path + "-pid" + to_string(member); }
  string abort_file(int member) const { return path + "-abort" + to_string(member); }

  bool has_lost(int member) const {
    return is_on_network && (read_file(abort_file(member)) || is_dead(member));
  }

  // A zombie has closed its sockets too.
  bool is_dead(int member) const {
    auto pid = read_file(pid_file(member));
    if (!pid) return false;
    auto status = read_file("/proc/" + *pid + "/status");
    return !status || status->find("\nState:\tZ") != string::npos;
  }
};

// The oldest is first, so that a seed chooses the same one in each run.
inline auto& communicators = *new std::vector<std::shared_ptr<Communicator>>;

inline std::shared_ptr<Communicator> find_communicator(ncclComm_t handle) {
  Locked locked(lock);
  for (auto& each : communicators) {
    if (each->handle == handle) return each;
  }
  return nullptr;
}

inline auto communicators_with_peers() {
  Locked locked(lock);
  auto found = communicators;
  std::erase_if(found, [](auto& each) { return each->size == 1; });
  return found;
}

// Carries out a request of faults.py. It has a number that chooses one communicator, or is empty.
inline void break_if_requested() {
  auto request = take_file(shared_path("break-" + to_string(getpid())));
  if (!request) return;
  auto chosen = communicators_with_peers();
  if (!request->empty() && !chosen.empty()) chosen = {chosen[stoul(*request) % chosen.size()]};
  for (auto& each : chosen) each->is_broken = true;
}

// All ranks of a communicator pass the same `id`.
inline void add_communicator(ncclComm_t handle, const string& id, int rank, int size) {
  // An earlier request is not meant for these new connections.
  break_if_requested();
  string path = shared_path(to_string(std::hash<string>()(id)));
  auto* added = new Communicator{handle, path, rank, size};
  publish_file(added->pid_file(rank), to_string(getpid()));
  Locked locked(lock);
  communicators.emplace_back(added);
}

inline void remove_communicator(ncclComm_t handle) {
  auto removed = find_communicator(handle);
  if (!removed) return;
  Locked locked(lock);
  for (auto* stream : removed->streams) stream->owners.erase(removed.get());
  std::erase(communicators, removed);
}

inline cudaStream_t (*current_torch_stream)();

// A synchronous collective only borrows the caller's stream. Any other is the communicator's own.
inline void use_stream(const std::shared_ptr<Communicator>& user, cudaStream_t stream) {
  check_sharing(stream, user.get(), "another communicator");
  if (stream == default_stream || stream == current_torch_stream()) return;
  Locked locked(lock);
  // Another thread may have aborted it meanwhile.
  if (!std::ranges::count(communicators, user)) return;
  stream->owners.insert(user.get());
  user->streams.insert(stream);
}

}  // namespace stub

extern "C" {

// For operators.cpp, since this library is loaded without torch.
void stub_set_stream_getter(cudaStream_t (*getter)()) { current_torch_stream = getter; }

// Breaks a communicator's connections. NULL breaks all, as when the network card fails.
void stub_network_error(ncclComm_t handle) {
  for (auto& each : communicators_with_peers()) {
    if (!handle || each->handle == handle) each->is_broken = true;
  }
}

}  // extern "C"
