// Events. Outside a capture they order and time streams. Within one, they fork and join them.
#include "state.h"

struct CUevent_st {
  int device;
  unsigned flags;
  Marker marker;
  cudaGraph_t capture = nullptr;  // The capture in which it was last recorded.
  std::set<size_t> dependencies;  // Indices into the capture's tasks.
};

static bool is_reached(const Marker& marker) {
  return !marker.valid() || marker.wait_for(Clock::duration(0)) == std::future_status::ready;
}

Marker mock::mark(cudaStream_t stream) {
  auto promise = std::make_shared<std::promise<Clock::time_point>>();
  Marker marker = promise->get_future();
  submit(stream, [promise] { promise->set_value(Clock::now()); });
  return marker;
}

void mock::enqueue_wait(cudaStream_t stream, const Marker& marker) {
  if (!is_reached(marker)) enqueue(stream, [marker] { marker.wait(); });
}

static cudaError_t check_not_captured(cudaEvent_t event) {
  return event->capture ? invalidate(event->capture, cudaErrorCapturedEvent) : cudaSuccess;
}

static cudaError_t join_capture(cudaStream_t stream, cudaEvent_t event) {
  Lock lock(state.mutex);
  if (!state.captures.contains(event->capture)) return cudaSuccess;
  REQUIRE(!event->capture->invalid, cudaErrorStreamCaptureInvalidated);
  if (stream == resolve(nullptr)) return invalidate(event->capture, cudaErrorStreamCaptureImplicit);
  if (stream->capture && stream->capture != event->capture) {
    stream->capture->invalid = true;
    return invalidate(event->capture, cudaErrorStreamCaptureMerge);
  }
  stream->capture = event->capture;
  stream->dependencies.insert(event->dependencies.begin(), event->dependencies.end());
  return cudaSuccess;
}

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned flags) {
  TRY(ensure_context());
  *event = new CUevent_st{current_device, flags};
  return cudaSuccess;
}

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  TRY(initialize());
  delete event;
  return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  TRY(check_launch(stream));
  stream = resolve(stream);
  REQUIRE(event->device == stream->device, cudaErrorInvalidResourceHandle);
  count(event->flags & cudaEventDisableTiming ? "event.plain" : "event.timing");
  event->capture = stream->capture;
  if (stream->capture) {
    event->dependencies = stream->dependencies;
  } else {
    event->marker = mark(stream);
  }
  return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned flags) {
  if (flags & cudaEventRecordExternal) return cudaError_t(cudaMockMissing("cudaEventRecordExternal"));
  return cudaEventRecord(event, stream);
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  if (flags & cudaEventWaitExternal) return cudaError_t(cudaMockMissing("cudaEventWaitExternal"));
  TRY(check_launch(stream));
  stream = resolve(stream);
  if (event->capture) return join_capture(stream, event);
  if (stream->capture && event->marker.valid()) return invalidate(stream->capture, cudaErrorStreamCaptureIsolation);
  enqueue_wait(stream, event->marker);
  return cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  TRY(check_not_captured(event));
  TRY(check_capture_mode());
  return is_reached(event->marker) ? cudaSuccess : cudaErrorNotReady;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  TRY(check_not_captured(event));
  TRY(check_capture_mode());
  Marker marker = event->marker;  // Another thread may record the event again.
  if (is_reached(marker)) return cudaSuccess;
  count("sync.event");
  marker.wait();
  TRY(state.kernel_error);
  return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t first, cudaEvent_t last) {
  TRY(initialize());
  for (auto* event : {first, last}) {
    TRY(check_not_captured(event));
    REQUIRE(event->marker.valid() && !(event->flags & cudaEventDisableTiming), cudaErrorInvalidResourceHandle);
  }
  REQUIRE(first->device == last->device, cudaErrorInvalidResourceHandle);
  REQUIRE(is_reached(first->marker) && is_reached(last->marker), cudaErrorNotReady);
  *milliseconds = std::chrono::duration<float, std::milli>(last->marker.get() - first->marker.get()).count();
  return cudaSuccess;
}
