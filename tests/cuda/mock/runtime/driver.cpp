// The few calls of the driver API and of NVML that torch and pynvml make. All return 0 for success.
#include <dlfcn.h>

#include "state.h"

// Write a call's only result, and return success.
static int reply(auto* result, auto value) {
  *result = value;
  return 0;
}

static int reply_text(char* result, unsigned size, const std::string& text) {
  snprintf(result, size, "%s", text.c_str());
  return 0;
}

static std::string uuid_text(int gpu) {
  std::string text;
  for (unsigned char byte : uuid_of(gpu).bytes) {
    char digits[3];
    snprintf(digits, sizeof digits, "%02x", byte);
    text += digits;
  }
  for (int position : {20, 16, 12, 8}) text.insert(position, 1, '-');
  return "GPU-" + text;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (result) *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  return cudaSuccess;
}

extern "C" {
int cuInit(unsigned) { return initialize(); }
int cuDriverGetVersion(int* version) { return cudaDriverGetVersion(version); }
int cuDeviceGetCount(int* number) { return cudaGetDeviceCount(number); }
int cuDeviceGet(int* device, int index) { return reply(device, index); }
int cuDeviceGetAttribute(int* value, int, int) { return reply(value, 0); }
int cuGetErrorString(cudaError_t error, const char** text) { return reply(text, cudaGetErrorString(error)); }
int cuThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) { return cudaThreadExchangeStreamCaptureMode(mode); }
int cuLogsRegisterCallback() { return 0; }
int cuLogsUnregisterCallback() { return 0; }

// A context's handle is its device plus one.
int cuDevicePrimaryCtxRetain(long* context, int device) { return reply(context, device + 1); }
int cuCtxSetCurrent(long context) { return context ? cudaSetDevice(context - 1) : 0; }

int cuCtxGetCurrent(long* context) {
  int device = 0;
  int error = cudaGetDevice(&device);
  *context = state.has_context[device] ? device + 1 : 0;
  return error;
}

int cuDevicePrimaryCtxGetState(int device, unsigned* flags, int* active) {
  *flags = 0;
  *active = state.has_context[device];
  return 0;
}

int nvmlInit() { return 0; }
int nvmlInit_v2() { return 0; }
int nvmlInitWithFlags() { return 0; }
int nvmlShutdown() { return 0; }
const char* nvmlErrorString() { return "cuda-mock"; }
int nvmlSystemGetDriverVersion(char* text, unsigned size) { return reply_text(text, size, "595.00"); }
int nvmlSystemGetCudaDriverVersion(int* version) { return cudaDriverGetVersion(version); }
int nvmlSystemGetCudaDriverVersion_v2(int* version) { return cudaDriverGetVersion(version); }
int nvmlDeviceGetCount_v2(unsigned* number) { return reply(number, gpu_count()); }

// A GPU's handle is its index plus one.
int nvmlDeviceGetUUID(long handle, char* text, unsigned size) { return reply_text(text, size, uuid_text(handle - 1)); }
int nvmlDeviceGetClockInfo(long, int, unsigned* megahertz) { return reply(megahertz, 1410); }
int nvmlDeviceGetCurrentClocksEventReasons(long, long* reasons) { return reply(reasons, 0); }

int nvmlDeviceGetHandleByIndex_v2(unsigned gpu, long* handle) {
  return gpu < unsigned(gpu_count()) ? reply(handle, gpu + 1) : 2;  // NVML_ERROR_INVALID_ARGUMENT.
}

int nvmlDeviceGetHandleByUUID(const char* uuid, long* handle) {
  for (int gpu = 0; gpu < gpu_count(); gpu++)
    if (uuid_text(gpu) == uuid) return reply(handle, gpu + 1);
  return 6;  // NVML_ERROR_NOT_FOUND.
}

// torch lists the other processes on a GPU in its out-of-memory error. The mock knows of none.
int nvmlDeviceGetHandleByPciBusId_v2(const char*, long* handle) { return reply(handle, physical(current_device) + 1); }
int nvmlDeviceGetComputeRunningProcesses(long, unsigned* number) { return reply(number, 0); }

int nvmlDeviceGetUtilizationRates(long, unsigned* percent) {
  percent[0] = 50;  // Compute.
  percent[1] = 50;  // Memory.
  return 0;
}

int nvmlDeviceGetMemoryInfo(long, long* bytes) {
  bytes[0] = MEMORY;
  bytes[1] = MEMORY / 2;  // Free.
  bytes[2] = MEMORY / 2;  // Used.
  return 0;
}
}
