// The data path allocates nothing: bytes of heap per request, measured over many of them, through
// framer, validation, arena, range claim, device and reply.
import { Arena } from '../../core/block/arena.ts';
import { Export } from '../../core/export/export.ts';
import { Session } from '../../core/export/session.ts';
import type { SessionStream } from '../../core/export/stream.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { collectGarbage } from '../support/util/allocations.ts';
import { createManualLoop, runUntilIdle } from '../support/fakes/manual-loop.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { NullDevice } from '../support/fakes/null-device.ts';

const DEPTH = 16;
const WARM_UP_REQUESTS = 20_000;
const MEASURED_REQUESTS = 20_000;
/**
 * A number above 2^31 that crosses a call that was not inlined is boxed in 16 bytes; whether there
 * is one such call depends on when the engine optimises what. The smallest object has more.
 */
const BOXED_NUMBER_BYTES = 20;
/** Offsets the engine keeps in a register, and offsets it must put into boxes of 16 bytes. */
const LOW_OFFSET = 4096;
const HIGH_OFFSET = 2 ** 40;

class IdleStream implements SessionStream {
  readonly hasClientHungUp = false;
  onRepliesReady(): void {}
  onInputResumed(): void {}
  onSessionEnded(): void {}
}

/** What a request may leave, by its offset. */
const maxBytesAt = (offset: number): number =>
  offset === LOW_OFFSET ? BOXED_NUMBER_BYTES : 8 * BOXED_NUMBER_BYTES;
const ROUNDS = 30;

/** Heap bytes per request, for requests of one kind sent DEPTH at a time. */
function bytesPerRequest(type: number, offset: number, length: number, payload = 0): number {
  const loop = createManualLoop();
  const target = new Export({ name: 'idle', device: new NullDevice(loop) });
  const session = new Session(target, new Arena(new Uint8Array(2 ** 22), loop), new IdleStream());
  const message = encodeRequest({ type, offset, length });
  const runRequests = (count: number): void => {
    for (let i = 0; i < count; i += 1) {
      session.consume(message, 0, message.length);
      if (payload > 0) session.onPayloadReceived(payload);
      if (i % DEPTH !== DEPTH - 1) continue;
      runUntilIdle(loop);
      session.onRepliesSent(session.replies.length);
    }
  };
  runRequests(WARM_UP_REQUESTS);
  let minBytes = Infinity;
  // The engine itself allocates, and boxes more until it has optimised the path: that is a thread's work, and may take
  // long beside others. The least of some runs is the path's.
  for (let round = 0; round < ROUNDS && minBytes >= maxBytesAt(offset); round += 1) {
    collectGarbage();
    const before = process.memoryUsage().heapUsed;
    runRequests(MEASURED_REQUESTS);
    minBytes = Math.min(minBytes, (process.memoryUsage().heapUsed - before) / MEASURED_REQUESTS);
  }
  return minBytes;
}

describe('a request', () => {
  const kinds = [
    ['READ', COMMAND.READ, 4096, 0],
    ['WRITE', COMMAND.WRITE, 4096, 4096],
    ['FLUSH', COMMAND.FLUSH, 0, 0],
    ['TRIM', COMMAND.TRIM, 4096, 0],
    ['WRITE_ZEROES', COMMAND.WRITE_ZEROES, 4096, 0],
    ['unaligned WRITE', COMMAND.WRITE, 100, 100],
  ] as const;

  // In this order: once the engine has seen far offsets it boxes near ones too.
  it.each(kinds)('%s allocates no object', (_, type, length, payload) => {
    expect(bytesPerRequest(type, LOW_OFFSET, length, payload)).toBeLessThan(maxBytesAt(LOW_OFFSET));
  });

  it.each(kinds)(
    '%s at 1 TiB allocates no object, but some boxed numbers',
    (_, type, length, payload) => {
      expect(bytesPerRequest(type, HIGH_OFFSET, length, payload)).toBeLessThan(
        maxBytesAt(HIGH_OFFSET),
      );
    },
  );
});
