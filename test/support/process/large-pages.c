// A preload library that imitates a kernel with pages of 16 KiB, as on a Raspberry Pi 5, on which all data is cached.
// It prints the size and offset of each shared mapping.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/syscall.h>

enum { PAGE_BYTES = 16384, CACHESTAT = 451 };

int getpagesize(void) { return PAGE_BYTES; }

long syscall(long number, long a, long b, long c, long d, long e, long f) {
  long (*next)(long, ...) = dlsym(RTLD_NEXT, "syscall");
  if (number != CACHESTAT) return next(number, a, b, c, d, e, f);
  const uint64_t *range = (uint64_t *)b;
  *(uint64_t *)c = (range[0] + range[1] - 1) / PAGE_BYTES - range[0] / PAGE_BYTES + 1;
  return 0;
}

void *mmap(void *address, size_t length, int protection, int flags, int fd, off_t offset) {
  if (flags == MAP_SHARED) dprintf(1, "%zu bytes at %ld\n", length, offset);
  return (void *)syscall(SYS_mmap, (long)address, length, protection, flags, fd, offset);
}
