// The random number generator of a GPU.
//
// As in CUDA, its state is a seed and an offset, and a kernel advances the offset when it is
// launched. The numbers are neither CUDA's nor those of the CPU's generator with that seed.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>

#include "process.h"

namespace emulator {

struct Generator : c10::GeneratorImpl {
  struct State {
    uint64_t seed = c10::default_rng_seed_val, offset = 0;
  };
  std::shared_ptr<State> state;

  explicit Generator(int device, std::shared_ptr<State> state = std::make_shared<State>())
      : GeneratorImpl(c10::Device(c10::kCUDA, device), c10::DispatchKeySet(c10::DispatchKey::CUDA)),
        state(std::move(state)) {}

  // The seed of the CPU's generator for the next kernel. It has 32 bits, so all 128 are mixed in.
  uint64_t seed_of_next_kernel() {
    std::scoped_lock locked(mutex_);
    uint64_t mixed = state->seed * 0x9e3779b97f4a7c15 + (state->offset += 4);
    for (int round = 0; round < 2; round++) mixed = (mixed ^ mixed >> 31) * 0xbf58476d1ce4e5b9;
    return mixed >> 32;
  }

  void set_current_seed(uint64_t seed) override { *state = {seed, 0}; }
  uint64_t current_seed() const override { return state->seed; }
  void set_offset(uint64_t offset) override { state->offset = offset; }
  uint64_t get_offset() const override { return state->offset; }
  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom());
    return state->seed;
  }
  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof(State), "RNG state is wrong size");
    memcpy(state.get(), bytes.data(), sizeof(State));
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({int64_t{sizeof(State)}}, at::kByte);
    memcpy(bytes.mutable_data_ptr(), state.get(), sizeof(State));
    return bytes.getIntrusivePtr();
  }
  void graphsafe_set_state(const c10::intrusive_ptr<c10::GeneratorImpl>& other) override {
    state = dynamic_cast<Generator&>(*other).state;
  }
  c10::intrusive_ptr<c10::GeneratorImpl> graphsafe_get_state() const override {
    return c10::make_intrusive<Generator>(device().index(), state);
  }
  Generator* clone_impl() const override {
    return new Generator(device().index(), std::make_shared<State>(*state));
  }
};

inline const at::Generator& default_generator(int device) {
  static auto& all = *[] {
    auto* made = new std::vector<at::Generator>;
    for (int each = 0; each < kMostDevices; each++) made->push_back(at::make_generator<Generator>(each));
    return made;
  }();
  return all[device < 0 ? current_device : device];
}

}  // namespace emulator
