// What NCCL's kernel would do. Each rank writes a file for each peer, and waits for theirs.
#pragma once

#include "communicators.h"
#include "reductions.h"

namespace stub {

enum Kind {
  kAllReduce,
  kReduce,
  kReduceScatter,
  kAllGather,
  kBroadcast,
  kAllToAll,
  kGather,
  kScatter,
  kSend,
  kReceive
};
constexpr const char* kKindNames[] = {"all-reduce", "reduce",     "reduce-scatter", "all-gather",
                                      "broadcast",  "all-to-all", "gather",         "scatter",
                                      "message",    "message"};

// The arguments of a collective or a message.
struct Call {
  Kind kind;
  const void* from;
  void* to;
  size_t count;
  ncclDataType_t type;
  int peer = 0;  // Or the root.
  ncclRedOp_t reduction = ncclSum;

  bool is_message() const { return kind == kSend || kind == kReceive; }
  size_t bytes() const { return count * kElementBytes[type]; }
};

class Operation : Call {
 public:
  Operation(const Call& call, std::shared_ptr<Communicator> group) : Call(call), group(group) {}

  // Returns whether it has ended. After an error it never does, and only an abort ends its kernel.
  bool advance() {
    if (is_done) return true;
    if (group->is_broken) return false;
    if (!std::exchange(has_begun, true)) begin();
    std::erase_if(awaited, [&](auto& each) { return poll(each.first, each.second); });
    is_done = awaited.empty();
    if (is_done) write_result();
    return is_done;
  }

 private:
  std::shared_ptr<Communicator> group;
  bool has_begun = false, is_done = false;
  std::map<int, string> awaited;  // A file for each peer.
  Parts parts;

  // The last line of each file, by which a peer notices that it runs something else.
  string label() const { return string(kKindNames[kind]) + " of " + to_string(bytes()) + " bytes"; }

  // Both ends count their transfers, and so agree on the name. Messages are counted apart from
  // collectives, and sends apart from receives, because a rank may send to itself.
  string next_file(int source, int target) {
    string link = (is_message() ? "-m" : "-c") + to_string(source) + "-" + to_string(target);
    Locked locked(lock);
    int number = group->transfers[kind == kSend ? link + " sent" : link]++;
    return group->path + link + "-" + to_string(number);
  }

  string part_for(int rank) const {
    if ((kind == kBroadcast || kind == kScatter) && group->rank != peer) return "";
    bool is_sliced = kind == kReduceScatter || kind == kAllToAll || kind == kScatter;
    return string(static_cast<const char*>(from) + (is_sliced ? rank * bytes() : 0), bytes());
  }

  string send_to(int rank) {
    string path = next_file(group->rank, rank);
    publish_file(path, part_for(rank) + "\n" + label());
    return path;
  }

  void begin() {
    if (is_message()) {
      awaited[peer] = kind == kSend ? send_to(peer) : next_file(peer, group->rank);
      return;
    }
    parts[group->rank] = part_for(group->rank);
    for (int rank = 0; rank < group->size; rank++) {
      if (rank == group->rank) continue;
      send_to(rank);
      awaited[rank] = next_file(rank, group->rank);
    }
  }

  // A send has arrived when its receiver has taken the file.
  bool has_arrived(int rank, const string& path) {
    if (kind == kSend) return access(path.c_str(), F_OK) != 0;
    auto part = take_file(path);
    if (!part) return false;
    if (string theirs = part->substr(part->rfind('\n') + 1); theirs != label()) {
      report("MISMATCH", "rank " + to_string(group->rank) + "'s " + label() + " meets rank " +
                             to_string(rank) + "'s " + theirs);
      return false;
    }
    parts[rank] = std::move(*part);
    return true;
  }

  bool poll(int rank, const string& path) {
    // This comes first, as a peer may do its part and exit between the two checks.
    bool is_lost = group->has_lost(rank);
    if (has_arrived(rank, path)) return true;
    if (is_lost) group->is_broken = true;
    return false;
  }

  void write_result() {
    if (kind == kSend || ((kind == kReduce || kind == kGather) && group->rank != peer)) return;
    if (kind == kAllReduce || kind == kReduce || kind == kReduceScatter) {
      reduce(parts, to, count, type, reduction);
    } else if (kind == kBroadcast || kind == kScatter || kind == kReceive) {
      memcpy(to, parts[peer].data(), bytes());
    } else {
      for (auto& [rank, part] : parts)
        memcpy(static_cast<char*>(to) + rank * bytes(), part.data(), bytes());
    }
  }
};

}  // namespace stub
