// Files carry the bytes between ranks, and the reports to the test.
#pragma once

#include <fcntl.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <optional>
#include <string>

namespace stub {

using std::string, std::to_string;

inline std::optional<string> read_file(const string& path) {
  int file = open(path.c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) return std::nullopt;
  string bytes;
  char piece[1 << 15];
  for (ssize_t size; (size = read(file, piece, sizeof piece)) > 0;) bytes.append(piece, size);
  close(file);
  return bytes;
}

// Reads a file and removes it. Of several threads, only one gets it.
inline std::optional<string> take_file(const string& path) {
  auto bytes = read_file(path);
  return bytes && unlink(path.c_str()) == 0 ? bytes : std::nullopt;
}

inline bool append_to_file(const string& path, const string& bytes) {
  int file = open(path.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
  if (file < 0) return false;
  bool is_written = write(file, bytes.data(), bytes.size()) == ssize_t(bytes.size());
  close(file);
  return is_written;
}

// A reader sees the whole file or none, even if this process is killed.
inline void publish_file(const string& path, const string& bytes) {
  string unfinished = path + ".part";
  if (append_to_file(unfinished, bytes) && rename(unfinished.c_str(), path.c_str()) == 0) return;
  perror(("The stub GPUs cannot write " + path).c_str());
  abort();
}

inline string shared_path(const string& name) {
  static const string& folder = *new string(getenv("STUB_FOLDER"));
  return folder + "/" + name;
}

// Adds a line to the file of trainer/tools/emulator/reports.py. It has no Python stack, because the caller
// may hold a lock for which the thread with the GIL waits. `text` must need no escapes in JSON.
inline void report(const string& kind, const string& text) {
  string where = "  in process " + to_string(getpid());
  fprintf(stderr, "%s: %s\n", kind.c_str(), text.c_str());
  if (const char* path = getenv("EMULATED_GPU_REPORTS")) {
    append_to_file(path, R"({"kind": ")" + kind + R"(", "text": ")" + text + R"(", "where": ")" +
                             where + "\"}\n");
  }
}

}  // namespace stub
