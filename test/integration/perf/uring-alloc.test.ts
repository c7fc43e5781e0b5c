// Checks that dmiod's io_uring backend (the engine) allocates no JavaScript objects per NBD
// request, on the whole path from the client's socket to the leg files and back. The client and the
// data plane (the io_uring instance and the loop that polls it) both run in the test's thread.
import { closeSync, openSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { BlockDevice } from '../../../core/block/device.ts';
import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { Export } from '../../../core/export/export.ts';
import { COMMAND, COMMAND_FLAG, SIZE } from '../../../core/nbd/proto.ts';
import { UringDevice } from '../../../daemon/engine/uring/engine.ts';
import { needs } from '../../support/capabilities.ts';
import { measureAllocPerStep } from '../../support/util/allocations.ts';
import { createMirrorBlockDevice } from '../../support/fakes/mirror.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { SocketMessage } from '../../support/uring/socket-message.ts';
import { connectClient, createDataPlane, LOCAL_STORAGE } from '../../support/uring/data-plane.ts';

needs('io_uring');

const DEPTH = 4;
/**
 * The limit per request and leg, which allows one boxed (heap-allocated) number but not two. V8
 * allocates 16 bytes for a number above 2^31 that is passed to a function that was not inlined, and
 * inlining depends on timing. Typical results are 0 bytes, or 4 if one number is boxed per batch of
 * four requests.
 */
const MAX_ALLOC_BYTES = 24;
const FILE_BYTES = 2 ** 20;

interface RequestKind {
  readonly type: number;
  readonly length: number;
  /** The number of data bytes that follow the request header. */
  readonly payload?: number;
  /** The number of data bytes that follow the reply header. */
  readonly reply?: number;
  readonly flags?: number;
  /** The number of requests sent together. The default is DEPTH. */
  readonly depth?: number;
}

/**
 * Where the leg files are, and whether the engine treats them as O_DIRECT. The FLUSH and FUA tests
 * use files in memory, because a measurement syncs the files thousands of times.
 */
interface LegStorage {
  readonly dir: string;
  readonly direct: boolean;
}
const ON_DISK: LegStorage = { dir: createTempDir(), direct: false };
const IN_MEMORY: LegStorage = { dir: '/dev/shm', direct: false };

/**
 * Returns the heap bytes allocated per request, on a plain file if `legs` is 1 and otherwise on a
 * mirror of `legs` files. Creates the files, a data plane and a connection, repeatedly sends a
 * batch of requests and receives the replies, and then removes everything again.
 */
function bytesPerRequest(kind: RequestKind, legs: number, storage: LegStorage): number {
  const plane = createDataPlane();
  const files = Array.from({ length: legs }, (_, i) => {
    return join(storage.dir, `dmiod-alloc-${process.pid}-${i}`);
  });
  const fds = files.map((path) => {
    writeFileSync(path, Buffer.alloc(FILE_BYTES, 7));
    return openSync(path, 'r+');
  });
  const info = { name: 'leg', sectors: FILE_BYTES / 512, limits: DEFAULT_LIMITS };
  const devices = fds.map((fd) => {
    return new UringDevice(plane.engine, {
      fd,
      ...info,
      direct: storage.direct,
      storage: LOCAL_STORAGE,
    });
  });
  const device = legs === 1 ? devices[0] : createMirrorBlockDevice(devices);
  const clientFd = connectClient(plane, new Export({ name: 'x', device: device as BlockDevice }));

  const { payload = 0, reply = 0, depth = DEPTH } = kind;
  const requestBytes = SIZE.REQUEST + payload;
  const requests = new SocketMessage(plane, depth * requestBytes);
  for (let i = 0; i < depth; i += 1) {
    requests.bytes.set(encodeRequest({ ...kind, offset: i * 65536 }), i * requestBytes);
  }
  const replies = new SocketMessage(plane, depth * (SIZE.SIMPLE_REPLY + reply));
  const step = (): void => {
    if (requests.send(clientFd) !== requests.bytes.length)
      throw new Error('the socket accepted only part of the requests');
    let remaining = replies.bytes.length;
    while (remaining > 0) {
      plane.poll();
      // Sleep while kernel workers run disk I/O. Spinning would make the number of iterations per
      // request depend on how busy the machine is.
      plane.ring.waitForDiskIo();
      const received = replies.receive(clientFd);
      if (received > 0) remaining -= received;
    }
  };
  const garbage = measureAllocPerStep(step, MAX_ALLOC_BYTES * legs * depth) / depth;
  for (const fd of [...fds, clientFd]) closeSync(fd);
  for (const path of files) rmSync(path);
  plane.close();
  return garbage;
}

const READ = { type: COMMAND.READ, length: 4096, reply: 4096 };
const WRITE = { type: COMMAND.WRITE, length: 4096, payload: 4096 };
const WRITE_FUA = { ...WRITE, flags: COMMAND_FLAG.FUA };
const FLUSH = { type: COMMAND.FLUSH, length: 0 };

describe('a request on the io_uring engine', () => {
  it.each([
    ['READ', READ, 1, ON_DISK],
    ['READ at queue depth 1', { ...READ, depth: 1 }, 1, ON_DISK],
    ['WRITE', WRITE, 1, ON_DISK],
    ['READ on a mirror', READ, 2, ON_DISK],
    ['WRITE on a mirror', WRITE, 2, ON_DISK],
    ['buffered FUA', WRITE_FUA, 1, IN_MEMORY],
    ['direct FUA', WRITE_FUA, 1, { ...IN_MEMORY, direct: true }],
    ['FUA on a mirror', WRITE_FUA, 2, IN_MEMORY],
    ['FLUSH', FLUSH, 1, IN_MEMORY],
  ] as const)('%s allocates no object', (_, kind, legs, storage) => {
    expect(bytesPerRequest(kind, legs, storage)).toBeLessThan(MAX_ALLOC_BYTES * legs);
  });
});
