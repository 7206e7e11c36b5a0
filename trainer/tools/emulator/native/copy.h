// Copies within a GPU, and between a GPU and the host.
#pragma once

#include "memory.h"

namespace emulator {

// A tensor with the sizes, strides and type of `like`, on other memory.
inline at::Tensor tensor_on(c10::Storage storage, const at::Tensor& like) {
  auto key = storage.device().is_cuda() ? c10::DispatchKey::CUDA : c10::DispatchKey::CPU;
  at::Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(key), like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(),
                                                      like.storage_offset());
  return tensor;
}

// The same bytes as a tensor of the CPU, which neither autograd nor Python knows.
inline at::Tensor on_host(const at::Tensor& tensor) {
  return tensor_on(tensor.is_cuda() ? on_host(tensor.storage()) : tensor.storage(), tensor);
}

// As in CUDA, a tensor that is not dense goes through a temporary one, which is not pinned.
inline bool is_pinned(const at::Tensor& tensor) {
  return tensor.is_non_overlapping_and_dense() && is_pinned(tensor.const_data_ptr());
}

inline void copy_within_device(const at::Tensor& to, const at::Tensor& from) {
  int64_t stream = current_stream(to.device().index());
  Launch launch = launch_on(stream, [to = on_host(to), from = on_host(from)] { to.copy_(from); });
  note_access(from, launch, false, "copy_");
  note_access(to, launch, true, "copy_");
}

inline void copy_to_device(const at::Tensor& to, const at::Tensor& from, bool non_blocking) {
  int64_t stream = current_stream(to.device().index());
  at::Tensor source = on_host(from);
  at::Tensor sent = non_blocking ? source.clone(at::MemoryFormat::Contiguous) : source;
  Launch launch = launch_on(stream, [to = on_host(to), sent] { to.copy_(sent); });
  note_access(to, launch, true, "copy_");
  if (!non_blocking) return synchronize(clock_of(stream));
  if (!is_pinned(source)) return;
  on_arrival(launch, [source, sent] {
    if (memcmp(source.contiguous().const_data_ptr(), sent.const_data_ptr(), sent.nbytes()))
      report("RACE", "pinned memory changed before its copy to the GPU was waited for");
  });
}

inline void copy_to_host(const at::Tensor& to, const at::Tensor& from, bool non_blocking) {
  int64_t stream = current_stream(from.device().index());
  at::Tensor target = on_host(to);
  if (!non_blocking || !is_pinned(target)) {
    note_access(from, next_launch(stream), false, "copy_");
    synchronize(clock_of(stream));
    target.copy_(on_host(from));
    return;
  }
  // The bytes arrive only when they are waited for, so a missing wait always shows.
  at::Tensor sent = target.new_empty(target.sizes());
  Launch launch = launch_on(stream, [sent, from = on_host(from)] { sent.copy_(from); });
  note_access(from, launch, false, "copy_");
  on_arrival(launch, [target, sent] { target.copy_(sent); });
}

inline at::Tensor& copy(at::Tensor& to, const at::Tensor& from, bool non_blocking) {
  // A queued copy could not raise this any more.
  on_host(from).expand(to.sizes());
  if (from.is_cuda()) use_device(from.device().index());
  if (to.is_cuda()) use_device(to.device().index());
  if (!to.numel()) return to;
  if (!from.is_cuda()) copy_to_device(to, from, non_blocking);
  else if (!to.is_cuda()) copy_to_host(to, from, non_blocking);
  else if (to.device() == from.device()) copy_within_device(to, from);
  else copy_to_device(to, from.cpu(), false);
  return to;
}

}  // namespace emulator
