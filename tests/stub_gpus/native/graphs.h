// A CUDA graph is the list of the captured works, which a replay runs in order on one stream.
// Captures need CUDA 13, whose signatures differ from those of CUDA 12.
#pragma once

#include "streams.h"

struct CUuserObject_st {
  void* pointer;
  cudaHostFn_t destroy;
};

extern "C" {

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode*) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  *status = resolve(stream)->capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return use_context();
}

#if CUDA_VERSION < 13000

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long*, cudaGraph_t*, const cudaGraphNode_t**,
                                     size_t*) {
  return cudaStreamIsCapturing(stream, status);
}

#else

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData** edges,
                                     size_t* dependencies) {
  cudaGraph_t capture = resolve(stream)->capture;
  if (id) *id = capture ? capture->id : 0;
  if (graph) *graph = capture;
  if (edges) *edges = nullptr;
  if (dependencies) *dependencies = 0;
  return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
  static std::atomic<uint64_t> captures;
  return in_context([&] { stream->capture = new CUgraph_st{++captures, {stream}}; });
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  return in_context([&] {
    *graph = stream->capture;
    for (auto* each : std::exchange((*graph)->capturing, {})) each->capture = nullptr;
  });
}

cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* count) {
  return in_context([&] { *count = graph->works.size(); });
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* instance, cudaGraph_t graph,
                                          unsigned long long) {
  graph->references++;
  *instance = cudaGraphExec_t(graph);
  return use_context();
}

cudaError_t cudaGraphLaunch(cudaGraphExec_t instance, cudaStream_t stream) {
  return in_context([&] {
    for (const Work& work : cudaGraph_t(instance)->works) enqueue(stream, work);
  });
}

// NCCL does not end a communicator until the objects of its graphs are destroyed.
cudaError_t cudaGraphDestroy(cudaGraph_t graph) {
  return in_context([&] {
    if (--graph->references) return;
    for (auto* object : graph->objects) object->destroy(object->pointer);
  });
}

cudaError_t cudaGraphExecDestroy(cudaGraphExec_t instance) {
  return cudaGraphDestroy(cudaGraph_t(instance));
}

cudaError_t cudaUserObjectCreate(cudaUserObject_t* object, void* pointer, cudaHostFn_t destroy,
                                 unsigned, unsigned) {
  return in_context([&] { *object = new CUuserObject_st{pointer, destroy}; });
}

cudaError_t cudaGraphRetainUserObject(cudaGraph_t graph, cudaUserObject_t object, unsigned,
                                      unsigned) {
  return in_context([&] { graph->objects.push_back(object); });
}

// The order of the list already satisfies the dependencies that these would add.
cudaError_t cudaStreamUpdateCaptureDependencies(cudaStream_t, cudaGraphNode_t*,
                                                const cudaGraphEdgeData*, size_t, unsigned) {
  return use_context();
}

cudaError_t cudaGraphAddDependencies(cudaGraph_t, const cudaGraphNode_t*, const cudaGraphNode_t*,
                                     const cudaGraphEdgeData*, size_t) {
  return use_context();
}

cudaError_t cudaGraphAddEventRecordNode(cudaGraphNode_t* node, cudaGraph_t, const cudaGraphNode_t*,
                                        size_t, cudaEvent_t) {
  return in_context([&] { *node = nullptr; });
}

#endif

}  // extern "C"
