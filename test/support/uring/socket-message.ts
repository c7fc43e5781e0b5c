/*
 * Socket I/O for a test client that shares its thread with the data plane, the server's io_uring
 * event loop. The calls never block, because the server could not run meanwhile. They do not
 * allocate either, so they also suit tests that measure allocations.
 */

import type { ScratchBuffer } from '../../../daemon/host/data-path/memory.ts';
import type { DataPlane } from '../../../daemon/engine/uring/event-loop.ts';
import { recvmsg, sendmsg } from '../../../daemon/host/data-path/syscall.ts';

const MSG_DONTWAIT = 0x40;
const TWO_POW_32 = 2 ** 32;

/**
 * A reusable buffer for sendmsg(2) and recvmsg(2). The memory holds a struct msghdr at byte 0, one
 * struct iovec at byte 64, and the data (`bytes`) at byte 80. The constructor fills in msg_iov,
 * msg_iovlen, iov_base and iov_len as 32-bit words.
 */
export class SocketMessage {
  readonly bytes: Uint8Array;
  private readonly memory: ScratchBuffer;

  /**
   * Allocates a message with `length` data bytes in the data plane's memory, whose native address
   * is known.
   */
  constructor(plane: DataPlane, length: number) {
    this.memory = plane.memory.allocateScratch(80 + Math.ceil(length / 16) * 16);
    const { address, words } = this.memory;
    words[4] = (address + 64) % TWO_POW_32;
    words[5] = Math.floor((address + 64) / TWO_POW_32);
    words[6] = 1;
    words[16] = (address + 80) % TWO_POW_32;
    words[17] = Math.floor((address + 80) / TWO_POW_32);
    words[18] = length;
    this.bytes = new Uint8Array(words.buffer, words.byteOffset + 80, length);
  }

  /** Sends `bytes` without blocking. Returns the number of bytes sent, or a negative errno. */
  send(fd: number): number {
    return sendmsg(fd, this.memory.words, MSG_DONTWAIT);
  }

  /**
   * Receives into `bytes` without blocking. Returns the number of bytes received, or a negative
   * errno.
   */
  receive(fd: number): number {
    return recvmsg(fd, this.memory.words, MSG_DONTWAIT);
  }
}
