import type { ScratchBuffer } from '../../../daemon/uring/memory.ts';
import type { DataPlane } from '../../../daemon/uring/event-loop.ts';
import { recvmsg, sendmsg } from '../../../daemon/uring/syscall.ts';

const MSG_DONTWAIT = 0x40;
const TWO_POW_32 = 2 ** 32;

/** A message header with one piece of memory behind it: a client's half of a test in the plane's own thread. */
export class SocketMessage {
  readonly bytes: Uint8Array;
  private readonly memory: ScratchBuffer;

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

  /** Bytes sent, or minus the errno; never waits. */
  send(fd: number): number {
    return sendmsg(fd, this.memory.words, MSG_DONTWAIT);
  }

  /** Bytes received, or minus the errno; never waits. */
  receive(fd: number): number {
    return recvmsg(fd, this.memory.words, MSG_DONTWAIT);
  }
}
