/*
 * An LD_PRELOAD library that lets the model-based test decide the outcome of file operations.
 *
 * While the Unix socket $INTERCEPT_SOCKET exists, each call below sends "PID CALL PATH" to it, and
 * waits for one byte. A nonzero byte is the errno with which the call fails. interceptor.ts answers.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <limits.h>
#include <linux/fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <unistd.h>

static struct sockaddr_un address = {.sun_family = AF_UNIX};

__attribute__((constructor)) static void read_address(void) {
  const char *path = getenv("INTERCEPT_SOCKET");
  if (path != NULL) strncpy(address.sun_path, path, sizeof address.sun_path - 1);
}

/* Returns 1, with errno set, if the call on `path`, or else on `fd`, must fail. */
static int must_fail(const char *call, const char *path, int fd) {
  if (access(address.sun_path, F_OK) != 0) return 0;
  /* A path within an open directory starts with the link of its descriptor. */
  int linkLength = 0;
  if (path != NULL && sscanf(path, "/proc/self/fd/%d%n", &fd, &linkLength) == 1) path += linkLength;
  char link[32], target[PATH_MAX] = "", message[2 * PATH_MAX];
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (fd >= 0 && (readlink(link, target, sizeof target - 1) < 0 || target[0] != '/')) return 0;
  int length = snprintf(message, sizeof message, "%d %s %s%s", getpid(), call, target, path ?: "");

  unsigned char error = 0;
  int peer = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  if (connect(peer, &address, sizeof address) == 0 && send(peer, message, length, MSG_NOSIGNAL) > 0)
    while (recv(peer, &error, 1, 0) < 0 && errno == EINTR);
  close(peer);
  errno = error;
  return error != 0;
}

#define WRAP(type, name, parameters, condition, ...)   \
  type name parameters {                               \
    static type(*next) parameters;                     \
    if (next == NULL) next = dlsym(RTLD_NEXT, #name);  \
    return (condition) ? -1 : next(__VA_ARGS__);       \
  }
#define ON_FD(type, name, parameters, ...) \
  WRAP(type, name, parameters, must_fail(#name, NULL, fd), __VA_ARGS__)
#define ON_PATH(name, parameters, ...) \
  WRAP(int, name, parameters, must_fail(#name, path, -1), __VA_ARGS__)

ON_FD(int, fsync, (int fd), fd)
ON_FD(int, fdatasync, (int fd), fd)
ON_FD(int, ftruncate64, (int fd, off64_t size), fd, size)
ON_FD(int, futimens, (int fd, const struct timespec *times), fd, times)
ON_FD(ssize_t, write, (int fd, const void *data, size_t size), fd, data, size)
ON_FD(ssize_t, pwrite64, (int fd, const void *data, size_t size, off64_t at), fd, data, size, at)
ON_FD(ssize_t, pwritev64, (int fd, const struct iovec *data, int n, off64_t at), fd, data, n, at)
ON_FD(ssize_t, read, (int fd, void *data, size_t size), fd, data, size)
ON_FD(ssize_t, pread64, (int fd, void *data, size_t size, off64_t at), fd, data, size, at)
ON_PATH(rename, (const char *from, const char *path), from, path)
ON_PATH(link, (const char *from, const char *path), from, path)
ON_PATH(symlink, (const char *to, const char *path), to, path)
ON_PATH(unlink, (const char *path), path)
ON_PATH(mkdir, (const char *path, mode_t mode), path, mode)
WRAP(int, open64, (const char *path, int flags, mode_t mode),
     must_fail(flags & O_CREAT ? "creat" : "open", path, -1), path, flags, mode)
ON_PATH(statfs64, (const char *path, void *result), path, result)
ON_PATH(scandir64, (const char *path, struct dirent64 ***list, int (*filter)(const struct dirent64 *),
                    int (*compare)(const struct dirent64 **, const struct dirent64 **)),
        path, list, filter, compare)

/* libuv calls statx(2) through syscall(2), with an empty path for a descriptor. */
long intercept_syscall(long, long, long, long, long, long, long) __asm__("syscall");
long intercept_syscall(long number, long a, long b, long c, long d, long e, long f) {
  static long (*next)(long, ...);
  if (next == NULL) next = dlsym(RTLD_NEXT, "syscall");
  if (number == SYS_statx && must_fail("statx", (const char *)b, (int)a)) return -1;
  return next(number, a, b, c, d, e, f);
}
