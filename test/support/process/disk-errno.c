/*
 * An LD_PRELOAD library for nbdfuse. NBD can carry only a few errors, so this library turns EIO into the
 * errno whose number is in the file that DISK_ERRNO_FILE names.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>

int nbd_get_errno(void) {
  int error = ((int (*)(void))dlsym(RTLD_NEXT, "nbd_get_errno"))();
  if (error != EIO) return error;
  FILE *file = fopen(getenv("DISK_ERRNO_FILE"), "r");
  if (file == NULL || fscanf(file, "%d", &error) != 1) abort();
  fclose(file);
  return error;
}
