// The only process of the QEMU guest. It mounts the ext4 filesystem on /dev/vda, and then forever writes a block, syncs
// it, and verifies an earlier block. It reports on the console: "synced N" after each write, "size BYTES" when the size
// of the disk changes, and "FAILED ..." at the first error or wrong data.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <glob.h>
#include <linux/module.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { BLOCKS = 256, WORDS = 512, BLOCK_BYTES = WORDS * 8 };

static uint64_t buffer[WORDS] __attribute__((aligned(4096)));

static void check(int ok, const char *what) {
  if (ok) return;
  printf("FAILED %s: %s\n", what, strerror(errno));
  for (;;) pause();
}

int main(void) {
  setlinebuf(stdout);
  mkdir("/mnt", 0755);
  check(mount("dev", "/dev", "devtmpfs", 0, NULL) == 0, "mount /dev");
  glob_t modules;
  check(glob("/*.ko", 0, NULL, &modules) == 0, "find the modules");
  for (size_t i = 0; i < modules.gl_pathc; i++)
    check(syscall(SYS_finit_module, open(modules.gl_pathv[i], O_RDONLY), "", MODULE_INIT_COMPRESSED_FILE) == 0,
          modules.gl_pathv[i]);
  int disk;
  while ((disk = open("/dev/vda", O_RDONLY)) < 0) usleep(10000);
  check(mount("/dev/vda", "/mnt", "ext4", 0, "errors=remount-ro") == 0, "mount /dev/vda");
  // O_DIRECT makes every read reach the disk.
  int file = open("/mnt/data", O_RDWR | O_CREAT | O_TRUNC | O_DIRECT, 0600);
  check(file >= 0, "open");

  uint64_t size, reportedSize = 0;
  for (uint64_t n = 0;; n++) {
    for (int i = 0; i < WORDS; i++) buffer[i] = n * WORDS + i;
    check(pwrite(file, buffer, BLOCK_BYTES, n % BLOCKS * BLOCK_BYTES) == BLOCK_BYTES, "write");
    check(fsync(file) == 0, "fsync");
    uint64_t earlier = n - random() % (n < BLOCKS ? n + 1 : BLOCKS);
    check(pread(file, buffer, BLOCK_BYTES, earlier % BLOCKS * BLOCK_BYTES) == BLOCK_BYTES, "read");
    for (int i = 0; i < WORDS; i++) check(buffer[i] == earlier * WORDS + i, "wrong data");
    size = lseek(disk, 0, SEEK_END);
    if (size != reportedSize) printf("size %lu\n", reportedSize = size);
    printf("synced %lu\n", n + 1);
  }
}
