// A thread of the data plane and its end: whatever ends it, its clients are told and the ring is given back.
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
import type { SwapPlan } from '../../../daemon/runtime/runner.ts';
import { nextOpenId } from '../../../daemon/fsio/open-id.ts';
import { DEFAULT_SERVER_LIMITS, INTERNAL_CONNECTIONS } from '../../../daemon/net/limits.ts';
import type { HandedOffClient } from '../../../daemon/net/socket-handoff.ts';
import { systemCalls } from '../../../daemon/os/syscalls.ts';
import { WorkerRunner } from '../../../daemon/worker/runner.ts';
import { WorkerExport } from '../../../daemon/worker/export.ts';
import { asDataPlaneThread, setThreadLimits } from '../../../daemon/worker/threads.ts';
import { encodeRequest } from '../../support/nbd/messages.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { socketPair } from '../../support/uring/socket-pair.ts';
import { pollUntil } from '../../support/util/poll.ts';

const LEG_BYTES = 2 ** 20;
const path = join(createTempDir(), 'leg');
/** The rig has one next table: half as long. */
const NO_PLAN = {} as SwapPlan;

interface TestClient {
  readonly socket: Socket;
  readonly closeReason: Promise<string>;
  readonly taken: HandedOffClient | undefined;
}

/** A device of one file, in a thread of its own. */
class Harness {
  readonly host: WorkerRunner;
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

  static async start(): Promise<Harness> {
    writeFileSync(path, new Uint8Array(LEG_BYTES));
    const fd = openSync(path, 'r+');
    const sectors = LEG_BYTES / 512;
    const leg = { path, fd, syncFds: [], direct: false, sectors, limits: DEFAULT_LIMITS };
    const legs = [{ ...leg, openId: nextOpenId(), remote: null }];
    const linearTable = (lengthSectors: number) => ({
      ...{ legs, lower: [], missing: [], stateFile: null },
      definition: {
        ...{ name: 'x', table: `0 ${lengthSectors} linear ${path} 0`, readOnly: false },
        ...{ rules: { readPolicy: 'round-robin' }, plan: null, log: null, eventNr: 0 },
      },
    });
    const failures: string[] = [];
    const noop = (): void => undefined;
    const host = await WorkerRunner.start({
      spec: linearTable(sectors),
      thread: null,
      toWorkerTable: () => linearTable(sectors / 2),
      log: { info: noop, warn: noop, error: noop },
      onEvent: noop,
      onLegMessage: noop,
      onClosed: (id, reason) => workerExport.onClientClosed(id, reason),
      onDeath: (reason) => {
        failures.push(reason);
        workerExport.onWorkerDied();
      },
    });
    const workerExport = new WorkerExport('x', host);
    return new Harness(host, workerExport, fd, failures);
  }

  /** A client in transmission, and what the control thread hears of its end. */
  connect(): TestClient {
    const [clientFd, serverFd] = socketPair();
    let taken: HandedOffClient | undefined;
    const closeReason = new Promise<string>((resolve) => {
      taken = this.workerExport.take(
        { input: serverFd, output: serverFd },
        new Uint8Array(0),
        DEFAULT_NEGOTIATED,
        resolve,
      );
    });
    closeSync(serverFd);
    return { socket: new Socket({ fd: clientFd }), closeReason, taken };
  }

  /**
   * The thread has looked at its ring so often, however late it is: each time a client that has left is seen to be
   * gone. (Calls would not do: many may be answered in one turn.)
   */
  async waitTurns(count: number): Promise<void> {
    for (let turn = 0; turn < count; turn += 1) {
      const { socket, closeReason } = this.connect();
      socket.destroy();
      await closeReason;
    }
  }

  async stop(): Promise<void> {
    expect(await this.host.drainAndStop()).toBe(0);
    await this.host.waitUntilIdle();
    this.close();
  }

  close(): void {
    closeSync(this.fd);
  }
}

/** Of this process. */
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

/** Payload memories of this process: nobody else has pieces as large. What lies beside one may be counted with it. */
function countArenas(): number {
  const mappings = readFileSync('/proc/self/maps', 'utf8').matchAll(/^(\w+)-(\w+) rw-p .* 0 *$/gm);
  return [...mappings]
    .map(([, from = '', to = '']) => parseInt(to, 16) - parseInt(from, 16))
    .reduce((sum, bytes) => sum + Math.floor(bytes / DEFAULT_SERVER_LIMITS.arenaBytes), 0);
}

/** Ends the threads without a device. */
function retireIdleThreads(): void {
  const { maxConnections } = DEFAULT_SERVER_LIMITS;
  setThreadLimits({ ...DEFAULT_SERVER_LIMITS, maxConnections: maxConnections + 1 });
  setThreadLimits(DEFAULT_SERVER_LIMITS);
}

afterAll(retireIdleThreads);

it('a thread whose last device has ended takes the next one, and gives ring and memory back at other limits', async () => {
  const before = { rings: countRings(), payloads: countArenas() };
  const first = await Harness.start();
  const thread = first.host.getLowerInfo().placement?.thread;
  await first.stop();
  const harness = await Harness.start();
  expect(harness.host.getLowerInfo().placement?.thread).toBe(thread);
  const { socket } = harness.connect();
  socket.write(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  await once(socket, 'data');
  expect(countArenas()).toBeGreaterThan(before.payloads);
  const closed = once(socket, 'close');
  await harness.stop();
  await closed;
  expect(countArenas()).toBeGreaterThan(before.payloads);
  retireIdleThreads();
  // Less is left where a thread of earlier tests has ended meanwhile.
  await pollUntil(() => countRings() <= before.rings && countArenas() <= before.payloads);
});

it('a thread that breaks a promise hangs up on its clients, also on one that was on its way', async () => {
  const before = countRings();
  const harness = await Harness.start();
  const existing = harness.connect();
  existing.socket.write(encodeRequest({ type: COMMAND.READ, length: 4096 }));
  await once(existing.socket, 'data');
  const { placement } = harness.host.getLowerInfo();
  asDataPlaneThread(placement?.thread ?? null)?.postToDevice(placement?.number ?? 0, {
    kind: 'call',
    id: 99,
    call: { name: 'swap', next: { legs: [], lower: [{ path: 'dm:x', number: 99 }] } as never },
  });
  const expectHungUp = async ({ socket, closeReason }: TestClient): Promise<void> => {
    await once(socket.resume(), 'close');
    expect(await closeReason).toBe('the I/O thread of the device has failed');
  };
  // Together: either may be closed first.
  await Promise.all([existing, harness.connect()].map(expectHungUp));
  await expectHungUp(harness.connect());
  expect(harness.failures).toEqual([
    expect.stringContaining('the underlying device runs in another thread'),
  ]);
  await pollUntil(() => countRings() <= before);
  harness.close();
});

it('a thread that is full of clients has places for the connections of /dev/nbdN', async () => {
  const harness = await Harness.start();
  const clients = Array.from({ length: DEFAULT_SERVER_LIMITS.maxConnections }, () =>
    harness.connect(),
  );
  const invited = Array.from({ length: INTERNAL_CONNECTIONS }, () => harness.connect());
  for (const { socket } of [...clients, ...invited]) {
    socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  }
  const all = [...clients, ...invited].map(async ({ socket, closeReason }) =>
    Promise.race([once(socket, 'data').then(() => 'served'), closeReason]),
  );
  expect(new Set(await Promise.all(all))).toEqual(new Set(['served']));
  await harness.stop();
});

it('a client that has given up on a suspended device is seen, and can be dropped before the device goes on', async () => {
  const harness = await Harness.start();
  const calls = systemCalls();
  const { socket, closeReason, taken } = harness.connect();
  socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  await once(socket, 'data');
  await harness.host.call('suspend', { flush: true });
  socket.write(encodeRequest({ type: COMMAND.READ, length: 512 }));
  const fd = taken?.fd ?? -1;
  expect(calls.isHungUp(fd)).toBe(false);
  // The thread hears of the end of its requests, and from then on of nothing.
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

it('a client that comes while a shorter table is on its way is told the shorter size', async () => {
  const harness = await Harness.start();
  const { socket, closeReason } = harness.connect();
  await harness.host.call('suspend', { flush: true });
  const refused = expect(harness.host.swap(NO_PLAN)).rejects.toThrow('a client has connected');
  expect(harness.workerExport.sizeBytes).toBe(LEG_BYTES / 2);
  await refused;
  expect(harness.workerExport.sizeBytes).toBe(LEG_BYTES);
  socket.destroy();
  await closeReason;
  const swapped = harness.host.swap(NO_PLAN);
  expect(harness.workerExport.sizeBytes).toBe(LEG_BYTES / 2);
  await swapped;
  expect(harness.workerExport.sizeBytes).toBe(LEG_BYTES / 2);
  await harness.host.call('resume', null);
  await harness.stop();
});
