// Usage: load DEVICE WORKLOAD ROUNDS
//
// Sends requests to the first 64 MiB of DEVICE. For each round, prints what one request has cost the whole guest: the
// instructions, and the bytes written to both legs per byte of the request. The guest must have one CPU that executes
// one instruction per nanosecond, so that the time in which it is not idle is a count of instructions.
//
// This program replaces fio, whose own instructions would be counted too.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { KIB = 1024, MIB = 1024 * KIB, SPAN_BYTES = 64 * MIB, MAX_DEPTH = 32 };

// A round has enough requests for several passes through the journal of dm-integrity.
static const struct workload {
  const char *name;
  int is_write, bytes, depth, requests, flushes;
} WORKLOADS[] = {
    {"fill", 1, MIB, 1, SPAN_BYTES / MIB},
    {"read", 0, 4 * KIB, 1, 600},
    {"read-32", 0, 4 * KIB, 32, 2000},
    {"write", 1, 4 * KIB, 1, 1000},
    {"write-32", 1, 4 * KIB, 32, 2000},
    {"commit", 1, 4 * KIB, 1, 600, .flushes = 1},
    {"read-1m", 0, MIB, 1, 16},
    {"write-1m", 1, MIB, 1, 16},
    {0},
};

static const struct workload *load = WORKLOADS;
static char *buffer;
static int fd;

// Large requests are sequential, and small ones are random.
static long choose_offset(void) {
  static long count;
  return (load->bytes == MIB ? count++ : random()) % (SPAN_BYTES / load->bytes) * load->bytes;
}

static void run_one_by_one(void) {
  for (int i = 0; i < load->requests; i++) {
    long offset = choose_offset();
    long done = load->is_write ? pwrite(fd, buffer, load->bytes, offset) : pread(fd, buffer, load->bytes, offset);
    if (done != load->bytes || (load->flushes && fsync(fd))) err(1, "I/O failed");
  }
}

// Submits each request with its own system call, as independent threads would.
static void run_queued(void) {
  static aio_context_t context;
  if (!context && syscall(SYS_io_setup, MAX_DEPTH, &context)) err(1, "io_setup");
  for (int sent = 0, done = 0; done < load->requests;) {
    for (; sent < load->requests && sent - done < load->depth; sent++) {
      struct iocb request = {.aio_lio_opcode = load->is_write ? IOCB_CMD_PWRITE : IOCB_CMD_PREAD, .aio_fildes = fd,
                             .aio_buf = (long)buffer, .aio_nbytes = load->bytes, .aio_offset = choose_offset()};
      if (syscall(SYS_io_submit, context, 1, &(struct iocb *){&request}) != 1) err(1, "io_submit");
    }
    struct io_event events[MAX_DEPTH];
    for (int i = syscall(SYS_io_getevents, context, 1, MAX_DEPTH, events, 0); i-- > 0; done++)
      if (events[i].res != load->bytes) errx(1, "I/O failed with %lld", events[i].res);
  }
}

// Returns the content of a file, which is valid until the next call.
static char *read_file(const char *path) {
  static char text[64 * KIB];
  int file = open(path, O_RDONLY), length = 0;
  if (file < 0) err(1, "%s", path);
  for (int n; (n = read(file, text + length, sizeof text - 1 - length)) > 0;) length += n;
  close(file);
  text[length] = 0;
  return text;
}

static long find_number(const char *text, const char *key) {
  if (!(text = strstr(text, key))) errx(1, "the kernel does not report %s", key);
  return atol(text + strcspn(text, "0123456789"));
}

static long count_instructions(void) {
  const char *timers = read_file("/proc/timer_list");
  return find_number(timers, "now at") - find_number(timers, ".idle_sleeptime") - find_number(timers, ".iowait_sleeptime");
}

static long count_written_bytes(void) {
  long a, b;
  sscanf(read_file("/sys/block/leg0/stat"), "%*d %*d %*d %*d %*d %*d %ld", &a);
  sscanf(read_file("/sys/block/leg1/stat"), "%*d %*d %*d %*d %*d %*d %ld", &b);
  return (a + b) * 512;
}

int main(int argc, char **argv) {
  while (argc == 4 && load->name && strcmp(load->name, argv[2])) load++;
  if (argc != 4 || !load->name) errx(2, "usage: load DEVICE WORKLOAD ROUNDS");
  if ((fd = open(argv[1], O_RDWR | O_DIRECT)) < 0) err(1, "%s", argv[1]);
  srandom(getpid());
  buffer = aligned_alloc(4 * KIB, load->bytes);
  for (int i = 0; i < load->bytes / 8; i++) ((long *)buffer)[i] = (i + 1) * 0x9e3779b97f4a7c15;
  for (int round = atoi(argv[3]); round > 0; round--) {
    long bytes = count_written_bytes(), instructions = count_instructions();
    (load->depth > 1 ? run_queued : run_one_by_one)();
    instructions = count_instructions() - instructions;
    bytes = count_written_bytes() - bytes;
    printf("%ld %.3f\n", instructions / load->requests, (double)bytes / load->requests / load->bytes);
  }
}
