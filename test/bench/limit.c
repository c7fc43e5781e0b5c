/*
 * A minimal NBD server that gives the benchmarks an upper bound, the "limit" column. It shows how much of a result is
 * due to the kernel, the client and the legs. It validates almost nothing and does not handle leg failures, so it is
 * not for real use.
 *
 *   limit SOCKET FILE       exports FILE on the Unix socket SOCKET
 *   limit SOCKET LEG LEG    exports a mirror of two NBD servers; each LEG is the path of a Unix socket
 *
 * Each client has one thread, which polls for the next request for 50 us before it blocks. The thread receives requests
 * in batches, serves them one at a time with pread(2) and pwrite(2), and sends the replies of a batch together.
 * As a mirror, it reads from the first leg and writes to both legs in parallel, which is the minimum work at depth 1.
 *
 * Structured replies are supported because all other benchmarked servers offer them, and they affect the client's cost:
 * libnbd needs four receive calls for a structured reply and two for a simple reply.
 *
 * Unless noted otherwise, functions that return int return nonzero on success.
 */
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

enum { IN_BYTES = 256 << 10, OUT_BYTES = 256 << 10, REQUEST = 28, REPLY = 16, MAX_PAYLOAD = 32 << 20 };
enum { POLL_NS = 50000 };
/* The size of a structured READ reply's header, NBD_REPLY_FLAG_DONE and NBD_REPLY_TYPE_OFFSET_DATA. */
enum { CHUNK = 28, DONE = 1, OFFSET_DATA = 1 };
enum { READ = 0, WRITE = 1, DISC = 2, FLUSH = 3, FUA = 1, NBD_EIO = 5, NBD_EINVAL = 22 };
enum { OPT_EXPORT_NAME = 1, OPT_ABORT = 2, OPT_INFO = 6, OPT_GO = 7, OPT_STRUCTURED = 8 };

static int disk;
static uint64_t disk_bytes;
/* The legs' socket paths (NULL when serving a file), and this thread's connections to the legs. */
static char **leg_paths;
static _Thread_local int legs[2];

static int recv_all(int fd, void *to, size_t bytes) {
  return bytes == 0 || recv(fd, to, bytes, MSG_WAITALL) == (ssize_t)bytes;
}

static int send_all(int fd, const char *from, size_t bytes) {
  while (bytes > 0) {
    ssize_t sent = send(fd, from, bytes, MSG_NOSIGNAL);
    if (sent <= 0) return 0;
    from += sent;
    bytes -= sent;
  }
  return 1;
}

static long now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000000L + now.tv_nsec;
}

/*
 * Like recv(2), but polls for POLL_NS before blocking. Yields between polls, because the client may share this CPU.
 */
static ssize_t recv_polling(int fd, char *to, size_t bytes) {
  long began = now_ns();
  do {
    sched_yield();
    ssize_t got = recv(fd, to, bytes, MSG_DONTWAIT);
    if (got >= 0 || errno != EAGAIN) return got;
  } while (now_ns() - began < POLL_NS);
  return recv(fd, to, bytes, 0);
}

static void put16(char *at, uint16_t v) { v = htobe16(v); memcpy(at, &v, 2); }
static void put32(char *at, uint32_t v) { v = htobe32(v); memcpy(at, &v, 4); }
static void put64(char *at, uint64_t v) { v = htobe64(v); memcpy(at, &v, 8); }
static uint16_t get16(const char *at) { uint16_t v; memcpy(&v, at, 2); return be16toh(v); }
static uint32_t get32(const char *at) { uint32_t v; memcpy(&v, at, 4); return be32toh(v); }
static uint64_t get64(const char *at) { uint64_t v; memcpy(&v, at, 8); return be64toh(v); }

/* Sends a handshake reply. `type` is 1 for NBD_REP_ACK, 3 for NBD_REP_INFO or 0x80000001 for NBD_REP_ERR_UNSUP. */
static int send_option_reply(int fd, uint32_t option, uint32_t type, const char *data, uint32_t bytes) {
  char head[20];
  put64(head, 0x3e889045565a9ULL);
  put32(head + 8, option);
  put32(head + 12, type);
  put32(head + 16, bytes);
  return send_all(fd, head, sizeof head) && send_all(fd, data, bytes);
}

/* Runs the handshake until the transmission phase starts. Any export name is accepted. */
static int handshake(int fd, int *structured) {
  char hello[18], client[4], head[16], data[4096];
  const uint16_t flags = 1 | 1 << 2 | 1 << 3; /* HAS_FLAGS, SEND_FLUSH, SEND_FUA */
  put64(hello, 0x4e42444d41474943ULL);
  put64(hello + 8, 0x49484156454f5054ULL);
  put16(hello + 16, 3); /* FIXED_NEWSTYLE, NO_ZEROES */
  if (!send_all(fd, hello, sizeof hello) || !recv_all(fd, client, sizeof client)) return 0;
  for (;;) {
    if (!recv_all(fd, head, sizeof head)) return 0;
    uint32_t option = get32(head + 8), bytes = get32(head + 12);
    if (bytes > sizeof data || !recv_all(fd, data, bytes)) return 0;
    if (option == OPT_ABORT) return 0;
    if (option == OPT_EXPORT_NAME) {
      char reply[134] = {0};
      put64(reply, disk_bytes);
      put16(reply + 8, flags);
      return send_all(fd, reply, get32(client) & 2 ? 10 : sizeof reply);
    }
    if (option == OPT_STRUCTURED) {
      *structured = 1;
      if (!send_option_reply(fd, option, 1, NULL, 0)) return 0;
    } else if (option == OPT_GO || option == OPT_INFO) {
      char info[12];
      put16(info, 0);
      put64(info + 2, disk_bytes);
      put16(info + 10, flags);
      if (!send_option_reply(fd, option, 3, info, sizeof info)) return 0;
      if (!send_option_reply(fd, option, 1, NULL, 0)) return 0;
      if (option == OPT_GO) return 1;
    } else if (!send_option_reply(fd, option, 0x80000001U, NULL, 0)) {
      return 0;
    }
  }
}

/* Writes the header of a simple reply to `request` into the buffer `at`. */
static void reply_head(char *at, const char *request, uint32_t error) {
  put32(at, 0x67446698U);
  put32(at + 4, error);
  memcpy(at + 8, request + 8, 8);
}

/* Writes the header of a structured reply that carries all data of a READ in one chunk. */
static void chunk_head(char *at, const char *request, uint32_t bytes, uint64_t offset) {
  put32(at, 0x668e33efU);
  put16(at + 4, DONE);
  put16(at + 6, OFFSET_DATA);
  memcpy(at + 8, request + 8, 8);
  put32(at + 16, bytes + 8);
  put64(at + 20, offset);
}

/* Fills in `address` for `path`, and returns a new unconnected Unix socket or -1. */
static int open_socket(struct sockaddr_un *address, const char *path) {
  if (strlen(path) >= sizeof address->sun_path) return -1;
  address->sun_family = AF_UNIX;
  strcpy(address->sun_path, path);
  return socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
}

/* Connects to the leg's default export with NBD_OPT_EXPORT_NAME, and sets disk_bytes. Returns the socket, or -1. */
static int connect_leg(const char *leg) {
  char hello[18], choice[20] = {0}, export_info[10];
  struct sockaddr_un address;
  int fd = open_socket(&address, leg);
  put32(choice, 3);
  put64(choice + 4, 0x49484156454f5054ULL);
  put32(choice + 12, OPT_EXPORT_NAME);
  if (fd < 0 || connect(fd, (struct sockaddr *)&address, sizeof address) != 0) return -1;
  if (!recv_all(fd, hello, sizeof hello) || !send_all(fd, choice, sizeof choice)) return -1;
  if (!recv_all(fd, export_info, sizeof export_info)) return -1;
  disk_bytes = get64(export_info);
  return fd;
}

/* Receives a leg's simple reply, followed by `bytes` of READ data. Fails if the reply reports an error. */
static int recv_leg_reply(int fd, char *data, uint32_t bytes) {
  char reply[REPLY];
  ssize_t got = recv_polling(fd, reply, sizeof reply);
  if (got <= 0 || !recv_all(fd, reply + got, sizeof reply - got)) return 0;
  return get32(reply + 4) == 0 && recv_all(fd, data, bytes);
}

/* Sends a READ to the first leg, or any other request to both, and waits. Returns 0 or an NBD error code. */
static uint32_t mirror(int type, char *at, uint32_t bytes, uint64_t offset) {
  char request[REQUEST] = {0};
  struct iovec parts[] = {{request, sizeof request}, {at, type == WRITE ? bytes : 0}};
  ssize_t length = parts[0].iov_len + parts[1].iov_len;
  int used = type == READ ? 1 : 2, good = 1;
  put32(request, 0x25609513U);
  put16(request + 6, type);
  put64(request + 16, offset);
  put32(request + 24, bytes);
  for (int i = 0; i < used; i++) good &= writev(legs[i], parts, 2) == length;
  for (int i = 0; i < used && good; i++) good = recv_leg_reply(legs[i], at, type == READ ? bytes : 0);
  return good ? 0 : NBD_EIO;
}

/* Reads or writes the whole range on the file or the legs. Returns 0 or an NBD error code. */
static uint32_t transfer(int type, char *at, uint32_t bytes, uint64_t offset) {
  if (leg_paths != NULL) return mirror(type, at, bytes, offset);
  while (bytes > 0) {
    ssize_t moved = type == READ ? pread(disk, at, bytes, offset) : pwrite(disk, at, bytes, offset);
    if (moved < 0 && errno == EINTR) continue;
    if (moved <= 0) return NBD_EIO;
    at += moved;
    bytes -= moved;
    offset += moved;
  }
  return 0;
}

/* Calls fdatasync(2) on the file, or sends a FLUSH to both legs and waits. */
static int flush(void) {
  return leg_paths == NULL ? fdatasync(disk) == 0 : mirror(FLUSH, NULL, 0, 0) == 0;
}

/*
 * The thread of one client. in[start..end) is the unparsed input, and out[0..ready) holds the unsent replies.
 * `payload` collects WRITE data that is not completely in `in`.
 */
static void *serve(void *argument) {
  int fd = (int)(intptr_t)argument, structured = 0;
  char *in = malloc(IN_BYTES), *out = malloc(OUT_BYTES + CHUNK + MAX_PAYLOAD), *payload = malloc(MAX_PAYLOAD);
  size_t start = 0, end = 0, ready = 0;
  if (in == NULL || out == NULL || payload == NULL) goto done;
  for (int i = 0; leg_paths != NULL && i < 2; i++)
    if ((legs[i] = connect_leg(leg_paths[i])) < 0) goto done;
  if (!handshake(fd, &structured)) goto done;
  for (;;) {
    /* If no complete request header is buffered, send the pending replies and then receive more input. */
    if (end - start < REQUEST) {
      memmove(in, in + start, end - start);
      end -= start;
      start = 0;
      if (ready > 0 && !send_all(fd, out, ready)) break;
      ready = 0;
      while (end < REQUEST) {
        ssize_t got = recv_polling(fd, in + end, IN_BYTES - end);
        if (got <= 0) goto done;
        end += got;
      }
    }
    const char *request = in + start;
    if (get32(request) != 0x25609513U) break;
    uint16_t flags = get16(request + 4), type = get16(request + 6);
    uint64_t offset = get64(request + 16);
    uint32_t bytes = get32(request + 24), error = 0;
    start += REQUEST;
    if (type == DISC) break;
    if (bytes > MAX_PAYLOAD) break;
    int inside = offset <= disk_bytes && bytes <= disk_bytes - offset;
    char *head = out + ready;
    if (type == READ && inside) {
      size_t front = structured ? CHUNK : REPLY;
      error = transfer(READ, head + front, bytes, offset);
      if (error == 0 && structured) {
        chunk_head(head, request, bytes, offset);
        ready += CHUNK + bytes;
        goto next;
      }
      ready += error == 0 ? bytes : 0;
    } else if (type == WRITE) {
      size_t have = end - start < bytes ? end - start : bytes;
      char *from = in + start;
      if (have < bytes) {
        memcpy(payload, from, have);
        from = payload;
        /* Send the pending replies first, because the client may not send the rest until it has them. */
        if (ready > 0 && !send_all(fd, out, ready)) break;
        ready = 0;
        head = out;
        if (!recv_all(fd, payload + have, bytes - have)) break;
      }
      start += have;
      error = inside ? transfer(WRITE, from, bytes, offset) : NBD_EINVAL;
    } else if (type != FLUSH) {
      error = NBD_EINVAL;
    }
    if (error == 0 && (type == FLUSH || (type == WRITE && (flags & FUA) != 0)) && !flush())
      error = NBD_EIO;
    reply_head(head, request, error);
    ready += REPLY;
  next:
    if (ready >= OUT_BYTES) {
      if (!send_all(fd, out, ready)) break;
      ready = 0;
    }
  }
done:
  free(in);
  free(out);
  free(payload);
  for (int i = 0; leg_paths != NULL && i < 2; i++) close(legs[i]);
  close(fd);
  return NULL;
}

/* Listens on SOCKET and starts a thread for each client. Returns only after a usage error (2) or setup error (1). */
int main(int argc, char **argv) {
  struct sockaddr_un address;
  struct stat file_stat;
  if (argc != 3 && argc != 4) {
    fprintf(stderr, "usage: limit SOCKET FILE\n       limit SOCKET LEG LEG\n");
    return 2;
  }
  int listener = open_socket(&address, argv[1]);
  if (argc == 4) {
    leg_paths = argv + 2;
  } else {
    disk = open(argv[2], O_RDWR | O_CLOEXEC);
    if (disk < 0 || fstat(disk, &file_stat) != 0) return perror(argv[2]), 1;
    disk_bytes = file_stat.st_size;
  }
  if (bind(listener, (struct sockaddr *)&address, sizeof address) != 0 || listen(listener, 64) != 0)
    return perror(argv[1]), 1;
  for (;;) {
    int fd = accept(listener, NULL, NULL);
    pthread_t thread;
    if (fd < 0) continue;
    if (pthread_create(&thread, NULL, serve, (void *)(intptr_t)fd) != 0) close(fd);
    else pthread_detach(thread);
  }
}
