// The two interfaces through which torch's C++ uses a device type.
#pragma once

#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "generator.h"
#include "memory.h"

namespace emulator {

// Events are timed by the CPU time of the process, to which other programs add nothing, and by what
// torch.cuda._sleep was asked for.
inline std::atomic<double> slept_milliseconds = 0;

struct Event {
  Clock clock;
  double milliseconds;
};

inline void synchronize_device() {
  Clock all;
  {
    Locked locked(lock);
    for (auto& each : streams.clocks) join(all, each);
  }
  synchronize(all);
}

// Whether all up to `clock` has run. A host that learns this has waited for it.
inline bool query(const Clock& clock) {
  if (Locked locked(lock); !has_reached(clock, locked)) return false;
  synchronize(clock, /*is_traced=*/false);
  return true;
}

struct DeviceGuard : c10::impl::DeviceGuardImplInterface {
  using Device = c10::Device;
  using Stream = c10::Stream;

  static int index(Device device) { return device.has_index() ? device.index() : current_device; }
  static Stream stream(Device device, int64_t id) {
    return Stream(Stream::UNSAFE, Device(c10::kCUDA, index(device)), id);
  }

  c10::DeviceType type() const override { return c10::kCUDA; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
  Device getDevice() const override { return Device(c10::kCUDA, current_device); }
  void setDevice(Device device) const override { current_device = index(device); }
  void uncheckedSetDevice(Device device) const noexcept override { setDevice(device); }
  Device exchangeDevice(Device device) const override {
    return Device(c10::kCUDA, std::exchange(current_device, index(device)));
  }
  void synchronizeDevice(c10::DeviceIndex) const override { synchronize_device(); }

  Stream getStream(Device device) const override {
    return stream(device, current_stream_id[index(device)]);
  }
  Stream getDefaultStream(Device device) const override { return stream(device, 0); }
  Stream getNewStream(Device device, int) const override {
    Locked locked(lock);
    streams.clocks.emplace_back();
    return stream(device, streams.clocks.size() - 1);
  }
  Stream exchangeStream(Stream s) const override {
    return stream(s.device(), std::exchange(current_stream_id[s.device_index()], s.id()));
  }
  bool queryStream(const Stream& s) const override { return query(clock_of(stream_number(s))); }
  void synchronizeStream(const Stream& s) const override { synchronize(clock_of(stream_number(s))); }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& s) const override {
    record_stream(data, stream_number(s));
  }

  void record(void** event, const Stream& s, c10::DeviceIndex, c10::EventFlag) const override {
    use_device(s.device_index());
    timespec now;
    clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
    if (!*event) *event = new Event;
    *static_cast<Event*>(*event) = {clock_of(stream_number(s)),
                                    now.tv_sec * 1e3 + now.tv_nsec / 1e6 + slept_milliseconds};
  }
  void block(void* event, const Stream& s) const override {
    Locked locked(lock);
    if (event) join(streams.clocks[stream_number(s)], static_cast<Event*>(event)->clock);
  }
  bool queryEvent(void* event) const override {
    return !event || query(Clock(static_cast<Event*>(event)->clock));
  }
  void synchronizeEvent(void* event) const override {
    if (event)
      synchronize(Clock(static_cast<Event*>(event)->clock), /*is_traced=*/is_training_thread());
  }
  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    return static_cast<Event*>(end)->milliseconds - static_cast<Event*>(start)->milliseconds;
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete static_cast<Event*>(event);
  }
};

struct Hooks : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return device_count(); }
  bool hasCUDA() const override { return device_count(); }
  int getNumGPUs() const override { return device_count(); }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  c10::DeviceIndex current_device() const override { return emulator::current_device; }
  c10::DeviceIndex getCurrentDevice() const override { return emulator::current_device; }
  bool hasPrimaryContext(c10::DeviceIndex device) const override {
    return process.contexts >> device & 1;
  }
  bool isPinnedPtr(const void* pointer) const override { return is_pinned(pointer); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex device) const override {
    return default_generator(device);
  }
  at::Generator getNewGenerator(c10::DeviceIndex device) const override {
    return at::make_generator<Generator>(device < 0 ? emulator::current_device : device);
  }
};

}  // namespace emulator
