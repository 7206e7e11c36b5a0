// An event is a position in a stream's queue.
#pragma once

#include <memory>

#include "streams.h"

struct CUevent_st {
  cudaStream_t stream = default_stream;
  uint64_t position = 0;
  std::shared_ptr<Clock::time_point> time;
  cudaGraph_t capture = nullptr;

  bool has_passed() const { return stream->done >= position; }
};

namespace stub {

// Another thread may record the event again at any moment.
inline CUevent_st last_record(cudaEvent_t event) {
  Locked locked(lock);
  return *event;
}

}  // namespace stub

extern "C" {

cudaError_t cudaEventCreate(cudaEvent_t* event) {
  return in_context([&] { *event = new CUevent_st; });
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return cudaEventCreate(event);
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  return in_context([&] { delete event; });
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return in_context([&] {
    stream = resolve(stream);
    auto time = std::make_shared<Clock::time_point>();
    launch(stream, [time] { *time = Clock::now(); });
    Locked locked(lock);
    *event = {stream, stream->queued, time, stream->capture};
  });
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  return cudaEventRecord(event, stream);
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  return in_context(
      [&] { return last_record(event).has_passed() ? cudaSuccess : cudaErrorNotReady; });
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  return in_context([&] {
    auto record = last_record(event);
    await(record.stream, record.position);
  });
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  return in_context([&] {
    auto first = last_record(start), second = last_record(end);
    if (!first.time || !second.time) return cudaErrorInvalidResourceHandle;
    if (!first.has_passed() || !second.has_passed()) return cudaErrorNotReady;
    *milliseconds = std::chrono::duration<float, std::milli>(*second.time - *first.time).count();
    return cudaSuccess;
  });
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  return in_context([&] {
    auto record = last_record(event);
    if (record.capture && !record.capture->capturing.empty()) {
      // A stream that waits for a captured event joins the capture.
      resolve(stream)->capture = record.capture;
      record.capture->capturing.insert(resolve(stream));
    } else {
      enqueue(stream, [record] { return record.has_passed(); });
    }
  });
}

}  // extern "C"
