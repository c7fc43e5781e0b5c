/*
 * An LD_PRELOAD library that simulates a hung disk for SEEK_DATA. The call blocks for as long as the
 * file has a neighbor with the suffix ".hang". A blocked call creates a neighbor with ".hit".
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <unistd.h>

static void wait_for_disk(int fd) {
  char link[64], path[PATH_MAX] = "", hang[PATH_MAX + 8], hit[PATH_MAX + 8];
  snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
  if (readlink(link, path, sizeof path - 1) < 0) return;
  snprintf(hang, sizeof hang, "%s.hang", path);
  snprintf(hit, sizeof hit, "%s.hit", path);
  if (access(hang, F_OK) == 0) close(creat(hit, 0600));
  while (access(hang, F_OK) == 0) usleep(200000);
}

off_t lseek(int fd, off_t offset, int whence) {
  if (whence == SEEK_DATA) wait_for_disk(fd);
  return ((__typeof__(&lseek))dlsym(RTLD_NEXT, "lseek"))(fd, offset, whence);
}
