// Wraps NCCL's calls, and replaces its kernel.
//
// NCCL itself does the bootstrap, the connections, the groups, the launch and the abort. A wrapper
// only notes its operation. The kernel that NCCL then launches on that stream carries out the noted
// operations, and waits for their peers until NCCL sets its abort flag.
#pragma once

#include "collectives.h"

namespace stub {

struct Note {
  ncclComm_t handle;
  cudaStream_t stream;
  pthread_t thread;
  Operation operation;
};

inline auto& notes = *new std::vector<Note>;

inline void note(ncclComm_t handle, cudaStream_t stream, const Call& call) {
  auto group = find_communicator(handle);
  if (!group || !call.count) return;
  // For a collective of one rank, NCCL copies instead of launching a kernel.
  if (group->size == 1 && !call.is_message()) return;
  use_stream(group, resolve(stream));
  Locked locked(lock);
  notes.push_back({handle, resolve(stream), pthread_self(), {call, group}});
}

inline std::vector<Operation> take_notes(cudaStream_t stream) {
  std::vector<Operation> taken;
  Locked locked(lock);
  for (auto& each : notes) {
    if (each.stream == stream) taken.push_back(each.operation);
  }
  std::erase_if(notes, [&](auto& each) { return each.stream == stream; });
  return taken;
}

inline bool has_failed(ncclResult_t result) { return result && result != ncclInProgress; }

// After an error NCCL drops the thread's whole group, which the next kernel must not inherit.
inline ncclResult_t checked(ncclResult_t result) {
  if (!has_failed(result)) return result;
  Locked locked(lock);
  std::erase_if(notes, [](auto& each) { return each.thread == pthread_self(); });
  return result;
}

// This precedes NCCL's own call, after which a new communicator may get the same address.
inline void forget(ncclComm_t handle) {
  remove_communicator(handle);
  Locked locked(lock);
  std::erase_if(notes, [&](auto& each) { return each.handle == handle; });
}

inline string bytes_of(const ncclUniqueId& id) { return string(id.internal, sizeof id); }

// For an average over one rank, NCCL would launch another kind of kernel.
inline ncclRedOp_t plain(ncclRedOp_t reduction) {
  return reduction == ncclAvg ? ncclSum : reduction;
}

}  // namespace stub

extern "C" {

// Only NCCL launches this way. Its kernel's first argument points to the GPU's communicator.
CUresult cuLaunchKernelEx(const CUlaunchConfig* config, CUfunction, void**, void** extra) {
  char* communicator = *static_cast<char**>(extra[1]);
  auto* is_aborted = *reinterpret_cast<volatile uint32_t**>(communicator + ABORT_FLAG_OFFSET);
  cudaStream_t stream = resolve(config->hStream);
  enqueue(stream, [is_aborted, operations = take_notes(stream)]() mutable {
    if (*is_aborted) return true;
    bool is_done = true;
    for (auto& each : operations) is_done &= each.advance();
    return is_done;
  });
  return CUresult(sticky_error.load());
}

// These two may be NCCL's first use of CUDA, before which REAL must patch it.
ncclResult_t ncclGetUniqueId(ncclUniqueId* id) { return REAL(ncclGetUniqueId)(id); }
ncclResult_t ncclMemAlloc(void** pointer, size_t size) { return REAL(ncclMemAlloc)(pointer, size); }

ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(comm, size, id, rank, nullptr);
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  auto result = REAL(ncclCommInitRankConfig)(comm, size, id, rank, config);
  if (!has_failed(result)) add_communicator(*comm, bytes_of(id), rank, size);
  return result;
}

ncclResult_t ncclCommInitRankScalable(ncclComm_t* comm, int size, int rank, int count,
                                      ncclUniqueId* ids, ncclConfig_t* config) {
  auto result = REAL(ncclCommInitRankScalable)(comm, size, rank, count, ids, config);
  if (!has_failed(result)) add_communicator(*comm, bytes_of(ids[0]), rank, size);
  return result;
}

ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm,
                           ncclConfig_t* config) {
  auto whole = find_communicator(parent);
  auto result = REAL(ncclCommSplit)(parent, color, key, comm, config);
  if (!whole || has_failed(result)) return result;
  string id = whole->path + "/" + to_string(whole->splits++) + "/" + to_string(color);
  if (color == NCCL_SPLIT_NOCOLOR) return result;
  int rank, size;
  if (!*comm || REAL(ncclCommUserRank)(*comm, &rank) || REAL(ncclCommCount)(*comm, &size)) {
    stub_missing("nonblocking splits");
    return ncclInvalidUsage;
  }
  add_communicator(*comm, id, rank, size);
  return result;
}

ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (auto group = find_communicator(comm)) append_to_file(group->abort_file(group->rank), "");
  forget(comm);
  return REAL(ncclCommAbort)(comm);
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  forget(comm);
  return REAL(ncclCommDestroy)(comm);
}

// NCCL itself asks this wrapper before each operation, so the next launch fails as on a network.
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  break_if_requested();
  auto result = REAL(ncclCommGetAsyncError)(comm, error);
  auto group = find_communicator(comm);
  if (group && group->is_broken && *error == ncclSuccess) *error = ncclRemoteError;
  return result;
}

ncclResult_t ncclGroupEnd() { return checked(REAL(ncclGroupEnd)()); }

ncclResult_t ncclAllReduce(const void* from, void* to, size_t count, ncclDataType_t type,
                           ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kAllReduce, from, to, count, type, 0, reduction});
  return checked(REAL(ncclAllReduce)(from, to, count, type, plain(reduction), comm, stream));
}

ncclResult_t ncclReduceScatter(const void* from, void* to, size_t count, ncclDataType_t type,
                               ncclRedOp_t reduction, ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kReduceScatter, from, to, count, type, 0, reduction});
  return checked(REAL(ncclReduceScatter)(from, to, count, type, plain(reduction), comm, stream));
}

ncclResult_t ncclReduce(const void* from, void* to, size_t count, ncclDataType_t type,
                        ncclRedOp_t reduction, int root, ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kReduce, from, to, count, type, root, reduction});
  return checked(REAL(ncclReduce)(from, to, count, type, plain(reduction), root, comm, stream));
}

ncclResult_t ncclAllGather(const void* from, void* to, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kAllGather, from, to, count, type});
  return checked(REAL(ncclAllGather)(from, to, count, type, comm, stream));
}

ncclResult_t ncclBroadcast(const void* from, void* to, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kBroadcast, from, to, count, type, root});
  return checked(REAL(ncclBroadcast)(from, to, count, type, root, comm, stream));
}

ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclSend(const void* from, size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kSend, from, nullptr, count, type, peer});
  return checked(REAL(ncclSend)(from, count, type, peer, comm, stream));
}

ncclResult_t ncclRecv(void* to, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  note(comm, stream, {kReceive, nullptr, to, count, type, peer});
  return checked(REAL(ncclRecv)(to, count, type, peer, comm, stream));
}

#if NCCL_VERSION_CODE >= NCCL_VERSION(2, 28, 0)

ncclResult_t ncclAlltoAll(const void* from, void* to, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kAllToAll, from, to, count, type});
  return checked(REAL(ncclAlltoAll)(from, to, count, type, comm, stream));
}

ncclResult_t ncclGather(const void* from, void* to, size_t count, ncclDataType_t type, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kGather, from, to, count, type, root});
  return checked(REAL(ncclGather)(from, to, count, type, root, comm, stream));
}

ncclResult_t ncclScatter(const void* from, void* to, size_t count, ncclDataType_t type, int root,
                         ncclComm_t comm, cudaStream_t stream) {
  note(comm, stream, {kScatter, from, to, count, type, root});
  return checked(REAL(ncclScatter)(from, to, count, type, root, comm, stream));
}

#endif

}  // extern "C"
