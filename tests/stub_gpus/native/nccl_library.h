// Finds NVIDIA's libnccl, and makes it call the stubs.
#pragma once

// nccl.h includes the headers of these types without using them, and they need another wheel.
#define __CUDA_FP16_H__
#define __CUDA_BF16_H__
#define __CUDA_FP8_H__

#include <dlfcn.h>
#include <nccl.h>
#include <sys/mman.h>

#include "process.h"

namespace stub {

inline void redirect(char* function, void* target) {
  struct [[gnu::packed]] {
    uint8_t move_to_rax[2] = {0x48, 0xb8};
    void* address;
    uint8_t jump_to_rax[2] = {0xff, 0xe0};
  } jump{.address = target};
  size_t offset = uintptr_t(function) % getpagesize();
  if (mprotect(function - offset, offset + sizeof jump, PROT_READ | PROT_WRITE | PROT_EXEC)) {
    perror("The stub GPUs cannot patch NCCL");
    abort();
  }
  memcpy(function, &jump, sizeof jump);
}

// NCCL has CUDA's runtime linked in, where LD_PRELOAD does not reach. So in this process's memory,
// each function of that copy gets a jump to its stub. build.py has listed them with `nm`.
inline void* patch_nccl() {
  void* library = dlopen("libnccl.so.2", RTLD_NOW | RTLD_NOLOAD);
  Dl_info loaded;
  dladdr(dlsym(library, "ncclGetVersion"), &loaded);
  std::istringstream symbols(read_file(getenv("STUB_NCCL_SYMBOLS")).value());
  size_t offset;
  string section, name;
  while (symbols >> std::hex >> offset >> section >> name) {
    void* ours = dlsym(RTLD_DEFAULT, name.c_str());
    if (ours) redirect(static_cast<char*>(loaded.dli_fbase) + offset, ours);
  }
  return library;
}

inline void* nccl_function(const char* name) {
  static void* library = patch_nccl();
  return dlsym(library, name);
}

}  // namespace stub

// NVIDIA's function of this name, which a wrapper hides. It is looked up once.
#define REAL(name)                                      \
  [] {                                                  \
    static void* function = nccl_function(#name);       \
    return reinterpret_cast<decltype(&name)>(function); \
  }()
