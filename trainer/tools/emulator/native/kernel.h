// The one kernel of all other operators: it calls the CPU's, on the same bytes.
#pragma once

#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "copy.h"
#include "generator.h"

namespace emulator {

using at::Tensor;
using c10::IValue;
using Values = std::vector<IValue>;

inline bool is_among(std::string_view name, std::initializer_list<std::string_view> names) {
  return std::ranges::find(names, name) != names.end();
}

// `value`, with `change` applied to each tensor in it.
template <class Change>
IValue map_tensors(const IValue& value, Change change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), change));
  return list;
}

inline std::vector<Tensor> tensors_in(const Values& values) {
  std::vector<Tensor> found;
  for (auto& value : values) map_tensors(value, [&](const Tensor& t) { return found.emplace_back(t); });
  return found;
}

// The CPU's fused Adam rounds the elements after a tensor's last whole vector differently. On a GPU
// an element has the same bits wherever it lies, so the CPU's kernel gets whole vectors only.
inline void run_adam_on_whole_vectors(const c10::OperatorHandle& op, Values stack) {
  constexpr int64_t kWidestVector = 64;
  constexpr size_t kElementwiseLists = 5;  // Parameters, gradients and three kinds of moments.
  std::vector<std::pair<Tensor, Tensor>> padded;
  for (size_t i = 0; i < kElementwiseLists; i++)
    stack[i] = map_tensors(stack[i], [&](const Tensor& tensor) {
      int64_t size = tensor.numel();
      if (size % kWidestVector == 0) return tensor;
      Tensor longer = tensor.new_zeros({(size / kWidestVector + 1) * kWidestVector});
      padded.emplace_back(tensor, longer.narrow(0, 0, size).view(tensor.sizes()).copy_(tensor));
      return longer;
    });
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  for (auto& [tensor, updated] : padded) tensor.copy_(updated);
}

// Each run of a kernel gets a new generator, so that all runs of it draw the same numbers.
inline Values run_on_cpu(const c10::OperatorHandle& op, Values stack) {
  if (is_among(op.schema().name(), {"aten::_fused_adam_", "aten::_fused_adamw_"})) {
    run_adam_on_whole_vectors(op, std::move(stack));
    return {};
  }
  for (auto& value : stack)
    if (value.isGenerator()) value = value.toGenerator().clone();
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  return stack;
}

// One call of an operator on a GPU.
class Call {
 public:
  // Raises what CUDA would raise for these arguments.
  Call(const c10::OperatorHandle& op, Values given) : op_(op), arguments_(std::move(given)) {
    const auto& schema = op.schema();
    name_ = schema.name().substr(strlen("aten::"));
    for (size_t i = 0; i < arguments_.size(); i++) take(schema.arguments()[i], arguments_[i]);
    if (device_ < 0) take_device(current_device);
    refuse_what_only_cpus_do();
    has_blocking_index_ &= !is_masked_fill();
    for (size_t i = 0; i < arguments_.size(); i++)
      if (schema.arguments()[i].name() == "generator") take_generator(arguments_[i]);
  }

  Values run() {
    int64_t stream = current_stream(device_);
    if (!is_kernel()) return run_on_host(stream);
    if (uses_cublas()) use_workspace(stream);
    if (must_synchronize()) synchronize(clock_of(stream), /*is_traced=*/false);
    if (!is_idle(stream))
      if (auto results = rehearse()) return finish(*results, enqueue(stream, replay(*results)));
    catch_up(clock_of(stream));
    Values results = run_on_cpu(op_, arguments_);
    Launch launch = next_launch(stream);
    results = finish(results, launch);
    if (must_synchronize()) synchronize(clock_of(stream));
    return results;
  }

 private:
  struct Operand {
    Tensor device, host;
    bool is_written;
  };

  // ---- From the arguments on the GPU to those of the CPU's kernel.

  void take(const c10::Argument& formal, IValue& value) {
    if (value.isDevice()) {
      take_device(value.toDevice().has_index() ? value.toDevice().index() : current_device);
      value = c10::Device(c10::kCPU);
    } else if (value.isStorage()) {
      TORCH_CHECK(value.toStorage().device().is_cuda(), name_, " got a storage of the host");
      value = host_storage(value.toStorage());
    } else if (formal.name() == "pin_memory") {
      TORCH_CHECK(value.isNone() || !value.toBool(), "Only dense CPU tensors can be pinned");
    } else {
      value = map_tensors(value, [&](const Tensor& tensor) { return take_tensor(formal, tensor); });
    }
  }

  Tensor take_tensor(const c10::Argument& formal, const Tensor& tensor) {
    bool is_written = formal.alias_info() && formal.alias_info()->isWrite();
    bool is_index = formal.name() == "indices" && is_among(name_, {"index", "_index_put_impl_"});
    // A mask is counted, and an index of the host is copied, before the kernel can start.
    has_blocking_index_ |= is_index && (tensor.scalar_type() == at::kBool || !tensor.is_cuda());
    if (tensor.is_cuda()) {
      take_device(tensor.device().index());
      Tensor host = tensor_on(host_storage(tensor.storage()), tensor);
      return operands_.emplace_back(Operand{tensor, host, is_written}).host;
    }
    bool is_number = tensor.unsafeGetTensorImpl()->is_wrapped_number();
    bool takes_scalars = is_number || op_.hasTag(at::Tag::pointwise) || formal.name() == "lr" ||
                         is_among(name_, {"fill_", "masked_fill_", "index_fill_", "where",
                                          "_index_put_impl_", "floor_divide", "floor_divide_"});
    bool is_scalar = tensor.dim() == 0 && !is_written && takes_scalars;
    TORCH_CHECK(is_scalar || (is_index && !operands_.empty()),
                "Expected all tensors to be on the same device, but '", formal.name(), "' of ",
                name_, " is on the cpu: ", tensor.sizes());
    // A GPU reads it at the launch, and the host may change it afterwards.
    Tensor copied = on_host(tensor).clone();
    if (is_number) copied.unsafeGetTensorImpl()->set_wrapped_number(true);
    return copied;
  }

  void take_device(int device) {
    TORCH_CHECK(device_ < 0 || device_ == device,
                "Expected all tensors to be on the same device, but found cuda:", device_,
                " and cuda:", device, " in ", name_);
    use_device(device_ = device);
  }

  void take_generator(IValue& value) {
    at::Generator given = value.isNone() ? default_generator(device_) : value.toGenerator();
    auto* generator = dynamic_cast<Generator*>(given.unsafeGetGeneratorImpl());
    TORCH_CHECK(generator, "Expected a 'cuda' device type for generator but found 'cpu'");
    value = at::detail::createCPUGenerator(generator->seed_of_next_kernel());
  }

  // Tensors that share a storage on the GPU share one on the host, since kernels look for overlaps.
  c10::Storage host_storage(const c10::Storage& storage) {
    for (auto& [device, host] : storages_)
      if (device.is_alias_of(storage)) return host;
    return storages_.emplace_back(storage, on_host(storage)).second;
  }

  bool uses_cublas() const {
    return is_among(name_, {"mm", "addmm", "bmm", "baddbmm", "addmv", "dot"});
  }

  void refuse_what_only_cpus_do() const {
    if (operands_.empty()) return;
    const Tensor& first = operands_[0].host;
    if (uses_cublas())
      TORCH_CHECK(first.is_floating_point(), "\"", name_, "_cuda\" not implemented for ",
                  first.scalar_type());
    bool uses_atomics = name_ == "nll_loss2d_forward" ||
                        (name_ == "histc" && first.is_floating_point()) ||
                        (name_ == "bincount" && operands_.size() > 1);
    TORCH_CHECK(!uses_atomics || !at::globalContext().deterministicAlgorithms(), name_,
                " with CUDA does not have a deterministic implementation");
  }

  // ---- When it runs.

  bool is_view() const {
    const auto& results = op_.schema().returns();
    return !results.empty() && results[0].alias_info() && !results[0].alias_info()->isWrite();
  }

  bool is_allocation() const { return is_among(name_, {"empty", "empty_strided"}); }

  bool is_kernel() const {
    return !is_view() && !is_allocation() && !is_among(name_, {"resize_", "set_", "is_set_to"});
  }

  // torch turns `tensor[mask] = number` into masked_fill_, which need not count the mask.
  bool is_masked_fill() const {
    return name_ == "_index_put_impl_" && operands_.size() == 2 && !arguments_[3].toBool() &&
           tensors_in({arguments_[1]}).size() == 1 && operands_[1].host.scalar_type() == at::kBool;
  }

  // Whether the host needs values from the GPU: a number, or the size of a result.
  bool must_synchronize() const {
    return has_blocking_index_ || op_.hasTag(at::Tag::data_dependent_output) ||
           (op_.hasTag(at::Tag::dynamic_output_shape) && name_ != "index");
  }

  Values run_on_host(int64_t stream) {
    // A tensor that grows takes its values along.
    if (name_ == "resize_" && operands_[0].host.numel()) catch_up(clock_of(stream));
    Values results = run_on_cpu(op_, arguments_);
    // All ones are NaN, so a read of memory that was never written shows.
    if (is_allocation())
      if (const auto& storage = results[0].toTensor().storage(); storage.nbytes())
        memset(storage.mutable_data(), 0xff, storage.nbytes());
    return finish(results, std::nullopt);
  }

  // Results of the right sizes and strides for a kernel whose inputs are not there yet. They come
  // from the CPU's kernel itself, as those of torch's meta kernels may have other strides, and then
  // the order of later sums would depend on timing. Nothing is returned if that fails.
  std::optional<Values> rehearse() const {
    std::vector<std::pair<Tensor, Tensor>> stand_ins;
    auto stand_in = [&](const Tensor& tensor) {
      const Operand* operand = operand_of(tensor);
      // Integers may be indices, and zero is a valid one.
      bool is_harmless = !operand || (!operand->is_written && tensor.is_floating_point());
      if (is_harmless || !tensor.storage().nbytes()) return tensor;
      Tensor zeros = tensor.new_empty_strided(tensor.sizes(), tensor.strides()).zero_();
      return stand_ins.emplace_back(zeros, tensor).first;
    };
    Values values;
    for (auto& each : arguments_) values.push_back(map_tensors(each, stand_in));
    try {
      values = run_on_cpu(op_, std::move(values));
    } catch (const std::exception&) {
      return std::nullopt;
    }
    for (auto& [zeros, tensor] : stand_ins)
      if (zeros.sizes() != tensor.sizes()) return std::nullopt;
    for (auto& each : values)
      each = map_tensors(each, [&](const Tensor& result) {
        for (auto& [zeros, tensor] : stand_ins)
          if (zeros.is_same(result)) return tensor;
        return result;
      });
    return values;
  }

  // What fills the results of the rehearsal in.
  std::function<void()> replay(const Values& rehearsed) const {
    return [op = op_, arguments = arguments_, results = tensors_in(rehearsed)] {
      std::vector<Tensor> computed = tensors_in(run_on_cpu(op, arguments));
      for (size_t i = 0; i < results.size(); i++) {
        TORCH_CHECK(results[i].sizes() == computed.at(i).sizes(), "the emulator did not know that ",
                    "the size of ", op.schema().name(), " depends on its input's values");
        if (!results[i].is_same(computed[i])) results[i].copy_(computed[i]);
      }
    };
  }

  // ---- From the results of the CPU's kernel to those on the GPU.

  Values finish(Values results, std::optional<Launch> launch) {
    for (auto& [device, host, is_written] : operands_) {
      if (is_written) follow(device, host);
      if (launch) note_access(device, *launch, is_written, name_);
    }
    for (auto& each : results)
      each = map_tensors(each, [&](const Tensor& host) {
        if (const Operand* operand = operand_of(host); operand && !is_view()) return operand->device;
        Tensor result = tensor_on(device_storage(host.storage()), host);
        if (launch) note_access(result, *launch, true, name_);
        return result;
      });
    return results;
  }

  // A kernel may resize the tensor that it writes, or give it another storage.
  void follow(const Tensor& device, const Tensor& host) {
    auto* impl = device.unsafeGetTensorImpl();
    c10::Storage storage = device_storage(host.storage());
    if (!storage.is_alias_of(device.storage())) impl->set_storage_keep_dtype(storage);
    if (device.sizes() != host.sizes() || device.strides() != host.strides() ||
        device.storage_offset() != host.storage_offset())
      impl->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
  }

  c10::Storage device_storage(const c10::Storage& storage) {
    for (auto& [device, host] : storages_) {
      if (!host.is_alias_of(storage)) continue;
      if (device.data() != host.data()) {
        device.set_data_ptr_noswap(on_device(host, device_));
        device.set_nbytes(host.nbytes());
      }
      return device;
    }
    c10::Storage made(c10::Storage::use_byte_size_t(), storage.nbytes(),
                      on_device(storage, device_), &device_allocator, /*resizable=*/true);
    return storages_.emplace_back(made, storage).first;
  }

  const Operand* operand_of(const Tensor& host) const {
    for (auto& each : operands_)
      if (each.host.is_same(host)) return &each;
    return nullptr;
  }

  const c10::OperatorHandle& op_;
  std::string name_;
  Values arguments_;
  std::vector<Operand> operands_;
  std::vector<std::pair<c10::Storage, c10::Storage>> storages_;  // On the GPU, and on the host.
  int device_ = -1;
  bool has_blocking_index_ = false;
};

inline void kernel(const c10::OperatorHandle& op, Values* stack) {
  Values given = torch::jit::pop(*stack, op.schema().arguments().size());
  for (auto& result : Call(op, std::move(given)).run()) stack->push_back(std::move(result));
}

}  // namespace emulator
