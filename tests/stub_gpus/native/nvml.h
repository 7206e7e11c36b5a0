// The part of NVML that torch, NCCL and everstep need. A GPU's handle is its PCI bus.
// All other calls answer "Not Supported", as many do on real GPUs.
#pragma once

#include <span>

#include "memory.h"

namespace stub {

constexpr int kNvmlSuccess = 0, kNvmlNotSupported = 3;

// The layouts of NVML's results, whose header is in none of the installed wheels.
struct PciInfo {
  char short_id[16];
  unsigned domain, bus, device, device_id, subsystem_id;
  char id[32];
};

struct FieldValue {
  char question[28];
  int result;
  uint64_t value;
};

struct MemoryInfo {
  size_t total, available, used;
};

template <class T>
int answer(T* result, std::type_identity_t<T> value) {
  *result = value;
  return kNvmlSuccess;
}

}  // namespace stub

extern "C" {

const char* nvmlErrorString(int) { return "Not Supported"; }
int nvmlInit() { return kNvmlSuccess; }
int nvmlInit_v2() { return kNvmlSuccess; }
int nvmlInitWithFlags(unsigned) { return kNvmlSuccess; }
int nvmlShutdown() { return kNvmlSuccess; }
int nvmlDeviceGetCount_v2(int* count) { return answer(count, installed_gpus()); }
int nvmlDeviceGetHandleByIndex(int index, long* gpu) { return answer(gpu, kFirstBus + index); }
int nvmlDeviceGetHandleByIndex_v2(int index, long* gpu) { return answer(gpu, kFirstBus + index); }
int nvmlDeviceGetP2PStatus(long, long, int, int* problem) { return answer(problem, 0); }
int nvmlDeviceGetComputeRunningProcesses(long, int* count) { return answer(count, 0); }

int nvmlDeviceGetHandleByPciBusId(const char* id, long* gpu) {
  return answer(gpu, strtol(strchr(id, ':') + 1, nullptr, 16));
}

int nvmlDeviceGetHandleByPciBusId_v2(const char* id, long* gpu) {
  return nvmlDeviceGetHandleByPciBusId(id, gpu);
}

int nvmlDeviceGetMemoryInfo(long, MemoryInfo* memory) {
  return answer(memory, {kMemoryBytes, kMemoryBytes - used_bytes, used_bytes});
}

int nvmlDeviceGetCudaComputeCapability(long, int* major, int* minor) {
  *major = kComputeCapability;
  *minor = 0;
  return kNvmlSuccess;
}

int nvmlDeviceGetUUID(long gpu, char* id, unsigned size) {
  snprintf(id, size, "GPU-00000000-0000-0000-0000-%012lx", gpu);
  return kNvmlSuccess;
}

int nvmlDeviceGetPciInfo_v3(long gpu, PciInfo* pci) {
  *pci = {.bus = unsigned(gpu)};
  snprintf(pci->short_id, sizeof pci->short_id, "0000:%02X:00.0", pci->bus);
  snprintf(pci->id, sizeof pci->id, "00000000:%02X:00.0", pci->bus);
  return kNvmlSuccess;
}

int nvmlDeviceGetFieldValues(long, int count, FieldValue* fields) {
  for (auto& field : std::span(fields, count)) field.result = kNvmlNotSupported;
  return kNvmlSuccess;
}

}  // extern "C"
