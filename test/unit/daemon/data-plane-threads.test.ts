// Tests the life cycle of the worker threads that run the data plane, the io_uring event loop that
// serves NBD requests. The control thread (here, the test) hands connected clients to a worker. No
// matter how a worker ends, its clients must be disconnected, and its ring and payload memory
// (arena) must be released.
import {
  closeSync,
  openSync,
  readFileSync,
  readdirSync,
  readlinkSync,
  writeFileSync,
} from 'node:fs';
import { once } from 'node:events';
import { Socket } from 'node:net';
import { join } from 'node:path';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { DEFAULT_NEGOTIATED } from '../../../core/nbd/negotiated.ts';
import { nextOpenId } from '../../../daemon/host/files/open-id.ts';
import { DEFAULT_SERVER_LIMITS, INTERNAL_CONNECTIONS } from '../../../daemon/nbd/server/limits.ts';
import type { HandedOffClient } from '../../../daemon/nbd/server/socket-handoff.ts';
import { systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { WorkerRunner } from '../../../daemon/engine/worker/runner.ts';
import { WorkerExport } from '../../../daemon/engine/worker/export.ts';
import { type DataPlaneThread, setThreadLimits } from '../../../daemon/engine/worker/threads.ts';
import { needs } from '../../support/capabilities.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { LOCAL_STORAGE } from '../../support/uring/data-plane.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { socketPair } from '../../support/uring/socket-pair.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { createLinearSpec } from '../../../daemon/state/spec/spec.ts';

needs('io_uring');

const LEG_BYTES = 2 ** 20;
const path = join(createTempDir(), 'leg');

interface TestClient {
  /** The client's end of the connection. */
  readonly socket: Socket;
  readonly closeReason: Promise<string>;
  /** The server's handle for the connection, or undefined if the handover failed. */
  readonly taken: HandedOffClient | undefined;
}

/** A linear device on one file, served by a real worker thread. */
class Harness {
  /** The control thread's handle for the device in the worker thread. */
  readonly host: WorkerRunner;
  /** The reasons that were reported for the death of the worker thread. */
  readonly failures: string[];
  readonly workerExport: WorkerExport;
  private readonly fd: number;

  private constructor(
    host: WorkerRunner,
    workerExport: WorkerExport,
    fd: number,
    failures: string[],
  ) {
    this.host = host;
    this.workerExport = workerExport;
    this.fd = fd;
    this.failures = failures;
  }

  /** Overwrites the leg file with zeros, opens it, and starts the device in a worker thread. */
  static async start(): Promise<Harness> {
    writeFileSync(path, new Uint8Array(LEG_BYTES));
    const fd = openSync(path, 'r+');
    const sectors = LEG_BYTES / 512;
    const leg = {
      path,
      fd,
      syncFds: [],
      direct: false,
      uncachedFd: -1,
      sectors,
      limits: DEFAULT_LIMITS,
    };
    const legs = [{ ...leg, openId: nextOpenId(), storage: LOCAL_STORAGE, remote: null }];
    const definition = { name: 'x', spec: createLinearSpec(path, sectors), readOnly: false };
    const spec = {
      legs,
      missing: [],
      stateFile: null,
      definition: { ...definition, options: {}, plan: null },
    };
    const failures: string[] = [];
    const noop = (): void => undefined;
    const host = await WorkerRunner.start({
      spec,
      toWorkerSpec: () => spec,
      log: { info: noop, warn: noop, error: noop },
      onReplaced: noop,
      onEvent: noop,
      onSnapshotEvent: noop,
      onLegMessage: noop,
      onClosed: (id, reason) => workerExport.onClientClosed(id, reason),
      onErrorReply: (id) => workerExport.onErrorReply(id),
      onDeath: (reason) => {
        failures.push(reason);
        workerExport.onWorkerDied();
      },
    });
    const workerExport = new WorkerExport('x', host);
    return new Harness(host, workerExport, fd, failures);
  }

  /**
   * Hands a client in the NBD transmission phase to the worker. `closeReason` resolves with the
   * reason that the control thread receives when the connection ends.
   */
  connect(onErrorReply = (): void => undefined): TestClient {
    const [clientFd, serverFd] = socketPair();
    let taken: HandedOffClient | undefined;
    const closeReason = new Promise<string>((resolve) => {
      taken = this.workerExport.take(
        { fd: serverFd },
        new Uint8Array(0),
        DEFAULT_NEGOTIATED,
        resolve,
        onErrorReply,
      );
    });
    closeSync(serverFd);
    return { socket: new Socket({ fd: clientFd }), closeReason, taken };
  }

  /**
   * Waits until the worker has polled its ring at least `count` times, by connecting and
   * disconnecting one client at a time. Control calls would not prove this, because one loop
   * iteration may answer many calls.
   */
  async waitTurns(count: number): Promise<void> {
    for (let turn = 0; turn < count; turn += 1) {
      const { socket, closeReason } = this.connect();
      socket.destroy();
      await closeReason;
    }
  }

  /**
   * Stops the device, asserts that the stop reports no error, and closes the leg file. The worker
   * thread stays alive for reuse.
   */
  async stop(): Promise<void> {
    expect(await this.host.drainAndStop()).toBe(0);
    await this.host.waitUntilIdle();
    this.close();
  }

  get placement(): { readonly thread: DataPlaneThread; readonly device: number } {
    return { thread: this.host['thread'], device: this.host['device'] };
  }

  /** Closes only the leg file. A test calls this directly if the worker thread has died. */
  close(): void {
    closeSync(this.fd);
  }
}

/** Returns the number of io_uring instances that this process has open. */
function countRings(): number {
  const links = readdirSync('/proc/self/fd').map((fd) => {
    try {
      return readlinkSync(`/proc/self/fd/${fd}`);
    } catch {
      return '';
    }
  });
  return links.filter((link) => link.includes('io_uring')).length;
}

/**
 * Returns the number of arenas mapped in this process. No other anonymous mapping is as large as an
 * arena. The kernel may merge adjacent mappings, so the sizes are divided and rounded down.
 */
function countArenas(): number {
  const mappings = readFileSync('/proc/self/maps', 'utf8').matchAll(/^(\w+)-(\w+) rw-p .* 0 *$/gm);
  return [...mappings]
    .map(([, from = '', to = '']) => parseInt(to, 16) - parseInt(from, 16))
    .reduce((sum, bytes) => sum + Math.floor(bytes / DEFAULT_SERVER_LIMITS.arenaBytes), 0);
}

/** Stops the threads that serve no device, by changing the thread limits and restoring them. */
function retireIdleThreads(): void {
  const { maxConnections } = DEFAULT_SERVER_LIMITS;
  setThreadLimits({ ...DEFAULT_SERVER_LIMITS, maxConnections: maxConnections + 1 });
  setThreadLimits(DEFAULT_SERVER_LIMITS);
}

afterAll(retireIdleThreads);

it('reuses an idle thread for the next device, and frees its ring and arena when limits change', async () => {
  const before = { rings: countRings(), arenas: countArenas() };
  const first = await Harness.start();
  const thread = first.placement.thread;
  await first.stop();
  const harness = await Harness.start();
  expect(harness.placement.thread).toBe(thread);
  const { socket } = harness.connect();
  socket.write(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  await once(socket, 'data');
  expect(countArenas()).toBeGreaterThan(before.arenas);
  const closed = once(socket, 'close');
  await harness.stop();
  await closed;
  expect(countArenas()).toBeGreaterThan(before.arenas);
  retireIdleThreads();
  // The counts may end up lower than before, if a thread of an earlier test has exited.
  await pollUntil(() => countRings() <= before.rings && countArenas() <= before.arenas);
});

it('tells the control thread which client has been sent an error', async () => {
  const harness = await Harness.start();
  const failed: string[] = [];
  const good = harness.connect(() => void failed.push('good'));
  const bad = harness.connect(() => void failed.push('bad'));
  good.socket.write(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  await once(good.socket, 'data');
  bad.socket.resume().write(encodeRequest({ type: COMMAND.READ, length: 2 * LEG_BYTES }));
  await pollUntil(() => failed.length > 0);
  await harness.stop();
  expect(failed).toEqual(['bad']);
});

it('disconnects existing and arriving clients when a thread fails with an internal error', async () => {
  const before = countRings();
  const harness = await Harness.start();
  const existing = harness.connect();
  existing.socket.write(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  await once(existing.socket, 'data');
  const { thread, device } = harness.placement;
  const next = { legs: [{ path: 'x', remote: null, storage: null }] } as never;
  thread.postToDevice(device, { kind: 'call', id: 99, call: { name: 'replace', next } });
  /**
   * Waits until the client is disconnected, and asserts that the reason is the thread's failure.
   */
  const expectHungUp = async ({ socket, closeReason }: TestClient): Promise<void> => {
    await once(socket.resume(), 'close');
    expect(await closeReason).toBe('the I/O thread of the device has failed');
  };
  // Wait for both at once, because either may be closed first.
  await Promise.all([existing, harness.connect()].map(expectHungUp));
  await expectHungUp(harness.connect());
  expect(harness.failures).toEqual([expect.stringContaining('a local leg has no storage')]);
  await pollUntil(() => countRings() <= before);
  harness.close();
});

it('reserves slots for /dev/nbdN connections beyond the client limit', async () => {
  const harness = await Harness.start();
  const clients = Array.from({ length: DEFAULT_SERVER_LIMITS.maxConnections }, () =>
    harness.connect(),
  );
  const internal = Array.from({ length: INTERNAL_CONNECTIONS }, () => harness.connect());
  for (const { socket } of [...clients, ...internal]) {
    socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  }
  const all = [...clients, ...internal].map(async ({ socket, closeReason }) =>
    Promise.race([once(socket, 'data').then(() => 'served'), closeReason]),
  );
  expect(new Set(await Promise.all(all))).toEqual(new Set(['served']));
  await harness.stop();
});

it('detects a client that disconnects from a suspended device, and can drop it before resume', async () => {
  const harness = await Harness.start();
  const calls = systemCalls();
  const { socket, closeReason, taken } = harness.connect();
  socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  await once(socket, 'data');
  await harness.host.call('suspend', { flush: true });
  socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  const fd = taken?.fd ?? -1;
  expect(calls.isHungUp(fd)).toBe(false);
  // The thread reads the half-close, and receives no further events from this socket.
  await new Promise<void>((done) => socket.end(done));
  await harness.waitTurns(5);
  expect(calls.isHungUp(fd)).toBe(false);
  socket.destroy();
  await pollUntil(() => calls.isHungUp(fd));
  taken?.drop('over');
  expect(await closeReason).toBe('over');
  await harness.host.call('resume', null);
  await harness.stop();
});
