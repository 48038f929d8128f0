// With LD_PRELOAD, this limits large writes below /shared to 200 MB a second, as a network volume would.
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static constexpr long NANOSECONDS_A_BYTE = 5;
static constexpr size_t LARGE = 1 << 16;

static bool is_on_volume(int descriptor) {
  char link[32], path[8];
  snprintf(link, sizeof link, "/proc/self/fd/%d", descriptor);
  return readlink(link, path, sizeof path) == sizeof path && !memcmp(path, "/shared/", sizeof path);
}

ssize_t write(int descriptor, const void *data, size_t size) {
  if (size < LARGE || !is_on_volume(descriptor)) return syscall(SYS_write, descriptor, data, size);
  struct timespec end;
  clock_gettime(CLOCK_MONOTONIC, &end);
  ssize_t written = syscall(SYS_write, descriptor, data, size);
  if (written > 0) {
    long nanoseconds = end.tv_nsec + written * NANOSECONDS_A_BYTE;
    end = (struct timespec){end.tv_sec + nanoseconds / 1000000000, nanoseconds % 1000000000};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &end, nullptr)) {}
  }
  return written;
}
