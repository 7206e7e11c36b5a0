// The arithmetic of collectives. Parts are combined in the order of the ranks, so runs repeat.
#pragma once

#include <bit>
#include <cmath>
#include <map>

#include "nccl_library.h"

namespace stub {

using Parts = std::map<int, string>;  // The bytes from each rank.

// By ncclDataType_t.
constexpr size_t kElementBytes[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct BFloat16 {
  uint16_t bits;

  // Rounds to the nearest value, and ties to the even one.
  BFloat16(float value) {
    auto wide = std::bit_cast<uint32_t>(value);
    bits = std::isnan(value) ? 0x7fc0 : (wide + 0x7fff + (wide >> 16 & 1)) >> 16;
  }

  operator float() const { return std::bit_cast<float>(uint32_t(bits) << 16); }
};

template <class T>
T combine(T left, T right, ncclRedOp_t reduction) {
  switch (reduction) {
    case ncclProd: return left * right;
    case ncclMax: return std::max(left, right);
    case ncclMin: return std::min(left, right);
    default: return left + right;
  }
}

template <class T>
void reduce_as(const Parts& parts, void* to, size_t count, ncclRedOp_t reduction) {
  T* result = static_cast<T*>(to);
  for (auto& [rank, bytes] : parts) {
    auto* part = reinterpret_cast<const T*>(bytes.data());
    for (size_t i = 0; i < count; i++)
      result[i] = rank ? combine(result[i], part[i], reduction) : part[i];
  }
  if (reduction != ncclAvg) return;
  for (size_t i = 0; i < count; i++) result[i] = result[i] / int(parts.size());
}

inline void reduce(const Parts& parts, void* to, size_t count, ncclDataType_t type,
                   ncclRedOp_t reduction) {
  if (reduction >= ncclNumOps) stub_missing("premultiplied sums");
  switch (type) {
    case ncclInt8: return reduce_as<int8_t>(parts, to, count, reduction);
    case ncclUint8: return reduce_as<uint8_t>(parts, to, count, reduction);
    case ncclInt32: return reduce_as<int32_t>(parts, to, count, reduction);
    case ncclUint32: return reduce_as<uint32_t>(parts, to, count, reduction);
    case ncclInt64: return reduce_as<int64_t>(parts, to, count, reduction);
    case ncclUint64: return reduce_as<uint64_t>(parts, to, count, reduction);
#ifdef __FLT16_MAX__  // g++ has the type from version 12 on.
    case ncclFloat16: return reduce_as<_Float16>(parts, to, count, reduction);
#endif
    case ncclFloat32: return reduce_as<float>(parts, to, count, reduction);
    case ncclFloat64: return reduce_as<double>(parts, to, count, reduction);
    case ncclBfloat16: return reduce_as<BFloat16>(parts, to, count, reduction);
    default: stub_missing("reductions of this data type");
  }
}

}  // namespace stub
