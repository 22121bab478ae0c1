/* A CUDA runtime whose device memory is host memory and whose kernels do nothing. */
#include <string.h>
#include <time.h>
#include <driver_types.h>
#include "macros.h"

#define MEMORY_BYTES (24UL << 30)
#define VERSION 13020

/* The device, which resembles an A100. */

DO_NOTHING(cudaSetDevice)
DO_NOTHING(cuCtxSetCurrent)
WRITE_VALUE(cudaGetDevice, int, 0)
WRITE_VALUE(cudaDeviceGetAttribute, int, 1024)
WRITE_VALUE(cudaDriverGetVersion, int, VERSION)
WRITE_VALUE(cudaRuntimeGetVersion, int, VERSION)
WRITE_VALUE(cuCtxGetCurrent, long, 1)

int cudaGetDeviceCount(int *count) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    *count = !visible || *visible == '0';
    return 0;
}

int cudaGetDeviceProperties(struct cudaDeviceProp *properties) {
    *properties = (struct cudaDeviceProp){
        .name = "Host GPU", .major = 8, .totalGlobalMem = MEMORY_BYTES, .multiProcessorCount = 108,
        .warpSize = 32, .maxThreadsPerBlock = 1024, .maxThreadsPerMultiProcessor = 2048,
        .maxThreadsDim = {1024, 1024, 64}, .maxGridSize = {2147483647, 65535, 65535},
        .sharedMemPerBlock = 49152, .sharedMemPerBlockOptin = 166912, .regsPerBlock = 65536,
        .sharedMemPerMultiprocessor = 167936, .regsPerMultiprocessor = 65536,
        .maxBlocksPerMultiProcessor = 32, .l2CacheSize = 40 << 20};
    return 0;
}

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
    *is_active = 1;
    return 0;
}

static DO_NOTHING(do_nothing)

int cudaGetDriverEntryPointByVersion(char *name, void **function, unsigned version, long flags,
                                     int *status) {
    *function = do_nothing;
    if (!strcmp(name, "cuCtxGetCurrent")) *function = cuCtxGetCurrent;
    if (!strcmp(name, "cuDevicePrimaryCtxGetState")) *function = cuDevicePrimaryCtxGetState;
    if (status) *status = 0;
    return 0;
}

/* Kernels. A launch outside a dry run of kernel.py is an error, since nothing computes it. */

int dry_run_depth;
static __thread int last_error;

int cudaLaunchKernel() { return last_error = dry_run_depth ? 0 : cudaErrorNotSupported; }
int __cudaLaunchKernel() { return cudaLaunchKernel(); }
int cudaLaunchKernelExC() { return cudaLaunchKernel(); }
DO_NOTHING(__cudaPushCallConfiguration)
DO_NOTHING(__cudaPopCallConfiguration)
DO_NOTHING(__cudaGetKernel)
DO_NOTHING(cudaFuncSetAttribute)
WRITE_VALUE(cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags, int, 2)

int cudaFuncGetAttributes(struct cudaFuncAttributes *attributes) {
    attributes->maxThreadsPerBlock = 1024;
    attributes->ptxVersion = attributes->binaryVersion = 80;
    attributes->numRegs = 32;
    return 0;
}

int cudaPeekAtLastError() { return last_error; }

int cudaGetLastError() {
    int error = last_error;
    last_error = 0;
    return error;
}

const char *cudaGetErrorString(int error) {
    switch (error) {
        case cudaErrorNotSupported: return "host_cuda lacks this kernel";
        case cudaErrorStreamCaptureUnsupported: return "not permitted in a capture";
        case cudaErrorMemoryAllocation: return "out of memory";
        default: return "host_cuda lacks this function of the runtime";
    }
}

/* Memory. */

int cudaMalloc(void **memory, size_t size) {
    return posix_memalign(memory, 512, size) ? cudaErrorMemoryAllocation : 0;
}

int cudaHostAlloc(void **memory, size_t size) { return cudaMalloc(memory, size); }
int cudaFree(void *memory) { free(memory); return 0; }
int cudaFreeHost(void *memory) { return cudaFree(memory); }
int cudaMemcpy(void *to, void *from, size_t size) { memmove(to, from, size); return 0; }
int cudaMemcpyAsync(void *to, void *from, size_t size) { return cudaMemcpy(to, from, size); }
int cudaMemsetAsync(void *to, int value, size_t size) { memset(to, value, size); return 0; }
int cudaMemGetInfo(size_t *unused, size_t *total) { *unused = *total = MEMORY_BYTES; return 0; }

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes) {
    attributes->type = cudaMemoryTypeUnregistered;
    attributes->device = 0;
    return 0;
}

/* Streams and events. All work is complete when its call returns. */

CREATE_HANDLE(cudaStreamCreateWithPriority)
CREATE_HANDLE(cudaStreamCreateWithFlags)
CREATE_HANDLE(cudaEventCreateWithFlags)
DO_NOTHING(cudaStreamWaitEvent)
DO_NOTHING(cudaStreamQuery)
DO_NOTHING(cudaStreamDestroy)
DO_NOTHING(cudaEventQuery)
DO_NOTHING(cudaEventSynchronize)
DO_NOTHING(cudaEventDestroy)

int cudaEventRecord(struct timespec *event) { return clock_gettime(CLOCK_MONOTONIC, event); }
int cudaEventRecordWithFlags(struct timespec *event) { return cudaEventRecord(event); }

int cudaEventElapsedTime(float *milliseconds, struct timespec *start, struct timespec *end) {
    *milliseconds = 1e3 * (end->tv_sec - start->tv_sec) + 1e-6 * (end->tv_nsec - start->tv_nsec);
    return 0;
}

int cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
    *lowest = 0;
    *highest = -3;
    return 0;
}

/* Graphs. graphs.py records and replays their kernels. */

static void *capturing_stream;
static long capture_id;

CREATE_HANDLE(cudaGraphInstantiate)
CREATE_HANDLE(cudaGraphInstantiateWithFlags)
CREATE_HANDLE(cudaUserObjectCreate)
DO_NOTHING(cudaUserObjectRelease)
DO_NOTHING(cudaThreadExchangeStreamCaptureMode)
DO_NOTHING(cudaGraphLaunch)
DO_NOTHING(cudaGraphDestroy)
DO_NOTHING(cudaGraphExecDestroy)
DO_NOTHING(cudaGraphRetainUserObject)
int cudaGraphGetNodes(void *graph, void *nodes, size_t *count) { *count = 1; return 0; }
int cudaDeviceSynchronize() { return capturing_stream ? cudaErrorStreamCaptureUnsupported : 0; }
int cudaStreamSynchronize() { return cudaDeviceSynchronize(); }

int cudaStreamBeginCapture(void *stream) {
    capturing_stream = stream;
    capture_id++;
    return 0;
}

int cudaStreamEndCapture(void *stream, long *graph) {
    capturing_stream = NULL;
    *graph = capture_id;
    return 0;
}

int cudaStreamIsCapturing(void *stream, int *is_capturing) {
    *is_capturing = stream && stream == capturing_stream;
    return 0;
}

int cudaStreamGetCaptureInfo(void *stream, int *is_capturing, long *id, long *graph) {
    if (id) *id = capture_id;
    if (graph) *graph = capture_id;
    return cudaStreamIsCapturing(stream, is_capturing);
}
