/*
 * An LD_PRELOAD library that injects a fault into one step of a command. A step is a call that
 * changes a file or makes a change durable.
 *
 * While the file $FAIL_STEP_FILE contains "STEP ERRNO ID", steps are counted from 1, again for each
 * ID. ERRNO 0 kills the process before that step, a positive ERRNO fails that step, and a negative
 * one also fails all later steps. The symbolic link $FAIL_STEP_FILE.hit then names the call.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/uio.h>
#include <unistd.h>

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int steps, current_plan;

/* Counts a step. Returns 1, with errno set, if the step must fail. */
static int must_fail(const char *call) {
  const char *path = getenv("FAIL_STEP_FILE");
  FILE *file = path == NULL ? NULL : fopen(path, "r");
  if (file == NULL) return 0;
  int target, error, plan;
  int fields = fscanf(file, "%d %d %d", &target, &error, &plan);
  fclose(file);
  if (fields != 3) return 0;

  pthread_mutex_lock(&lock);
  steps = plan == current_plan ? steps + 1 : 1;
  current_plan = plan;
  int step = steps;
  if (step == target) {
    char hit[PATH_MAX];
    snprintf(hit, sizeof hit, "%s.hit", path);
    if (symlink(call, hit) != 0) abort();
    if (error == 0) raise(SIGKILL);
  }
  pthread_mutex_unlock(&lock);
  errno = abs(error);
  return step == target || (error < 0 && step > target);
}

#define WRAP(type, name, parameters, ...)                                    \
  type name parameters {                                                     \
    if (must_fail(#name)) return -1;                                         \
    return ((__typeof__(&name))dlsym(RTLD_NEXT, #name))(__VA_ARGS__);        \
  }

WRAP(int, fsync, (int fd), fd)
WRAP(int, fdatasync, (int fd), fd)
WRAP(int, ftruncate64, (int fd, off64_t size), fd, size)
WRAP(int, rename, (const char *from, const char *to), from, to)
WRAP(int, unlink, (const char *path), path)
WRAP(ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), fd, data, size, at)
WRAP(ssize_t, pwritev64, (int fd, const struct iovec *data, int n, off64_t at), fd, data, n, at)
