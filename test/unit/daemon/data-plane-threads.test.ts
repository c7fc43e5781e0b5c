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
import { setTimeout as sleep } from 'node:timers/promises';

import { DEFAULT_LIMITS } from '../../../core/block/limits.ts';
import { COMMAND } from '../../../core/nbd/proto.ts';
import { PLAIN } from '../../../core/nbd/negotiated.ts';
import type { SwapPlan } from '../../../daemon/runtime/runner.ts';
import { nextOpening } from '../../../daemon/fsio/open-id.ts';
import {
  DEFAULT_LIMITS as DEFAULT_SERVER_LIMITS,
  INVITED_CONNECTIONS,
} from '../../../daemon/net/limits.ts';
import type { TakenClient } from '../../../daemon/net/socket-handoff.ts';
import { systemCalls } from '../../../daemon/os/syscalls.ts';
import { WorkerHost } from '../../../daemon/worker/runner.ts';
import { WorkerExport } from '../../../daemon/worker/export.ts';
import { planeThread, setThreadLimits } from '../../../daemon/worker/threads.ts';
import { request } from '../../support/nbd/messages.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';
import { socketPair } from '../../support/uring/socket-pair.ts';

const LEG_BYTES = 2 ** 20;
const path = join(tempDirectory(), 'leg');
/** The rig has one next table: half as long. */
const NO_PLAN = {} as SwapPlan;

interface Connected {
  readonly socket: Socket;
  readonly ended: Promise<string>;
  readonly taken: TakenClient | undefined;
}

/** A device of one file, in a thread of its own. */
class Rig {
  readonly host: WorkerHost;
  readonly deaths: string[];
  readonly offer: WorkerExport;
  private readonly fd: number;

  private constructor(host: WorkerHost, offer: WorkerExport, fd: number, deaths: string[]) {
    this.host = host;
    this.offer = offer;
    this.fd = fd;
    this.deaths = deaths;
  }

  static async start(): Promise<Rig> {
    writeFileSync(path, new Uint8Array(LEG_BYTES));
    const fd = openSync(path, 'r+');
    const sectors = LEG_BYTES / 512;
    const leg = { path, fd, syncFds: [], direct: false, sectors, limits: DEFAULT_LIMITS };
    const legs = [{ ...leg, opening: nextOpening(), remote: null }];
    const linearTable = (lengthSectors: number) => ({
      ...{ legs, lower: [], missing: [], setFile: null },
      definition: {
        ...{ name: 'x', table: `0 ${lengthSectors} linear ${path} 0`, readOnly: false },
        ...{ rules: { readPolicy: 'round-robin' }, plan: null, log: null, eventNr: 0 },
      },
    });
    const deaths: string[] = [];
    const silent = (): void => undefined;
    const host = await WorkerHost.start({
      start: linearTable(sectors),
      thread: null,
      tableOf: () => linearTable(sectors / 2),
      log: { info: silent, warn: silent, error: silent },
      onEvent: silent,
      onLeg: silent,
      onClosed: (id, why) => offer.closed(id, why),
      onDeath: (why) => {
        deaths.push(why);
        offer.died();
      },
    });
    const offer = new WorkerExport('x', host);
    return new Rig(host, offer, fd, deaths);
  }

  /** A client in transmission, and what the control thread hears of its end. */
  connect(): Connected {
    const [mine, theirs] = socketPair();
    let taken: TakenClient | undefined;
    const ended = new Promise<string>((tell) => {
      taken = this.offer.take({ input: theirs, output: theirs }, new Uint8Array(0), PLAIN, tell);
    });
    closeSync(theirs);
    return { socket: new Socket({ fd: mine }), ended, taken };
  }

  /**
   * The thread has looked at its ring so often, however late it is: each time a client that has left is seen to be
   * gone. (Calls would not do: many may be answered in one turn.)
   */
  async turns(count: number): Promise<void> {
    for (let turn = 0; turn < count; turn += 1) {
      const { socket, ended } = this.connect();
      socket.destroy();
      await ended;
    }
  }

  async end(): Promise<void> {
    expect(await this.host.settle()).toBe(0);
    await this.host.leave();
    this.close();
  }

  close(): void {
    closeSync(this.fd);
  }
}

/** Of this process. */
function rings(): number {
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
function payloads(): number {
  const pieces = readFileSync('/proc/self/maps', 'utf8').matchAll(/^(\w+)-(\w+) rw-p .* 0 *$/gm);
  return [...pieces]
    .map(([, from = '', to = '']) => parseInt(to, 16) - parseInt(from, 16))
    .reduce((sum, bytes) => sum + Math.floor(bytes / DEFAULT_SERVER_LIMITS.arenaBytes), 0);
}

/** Ends the threads without a device. */
function renewLimits(): void {
  const { maxConnections } = DEFAULT_SERVER_LIMITS;
  setThreadLimits({ ...DEFAULT_SERVER_LIMITS, maxConnections: maxConnections + 1 });
  setThreadLimits(DEFAULT_SERVER_LIMITS);
}

afterAll(renewLimits);

it('a thread whose last device has ended takes the next one, and gives ring and memory back at other limits', async () => {
  const before = { rings: rings(), payloads: payloads() };
  const first = await Rig.start();
  const thread = first.host.below().place?.thread;
  await first.end();
  const rig = await Rig.start();
  expect(rig.host.below().place?.thread).toBe(thread);
  const { socket } = rig.connect();
  socket.write(request({ type: COMMAND.READ, length: 4096 }));
  await once(socket, 'data');
  expect(payloads()).toBeGreaterThan(before.payloads);
  const closed = once(socket, 'close');
  await rig.end();
  await closed;
  expect(payloads()).toBeGreaterThan(before.payloads);
  renewLimits();
  // Less is left where a thread of earlier tests has ended meanwhile.
  while (rings() > before.rings || payloads() > before.payloads) await sleep(10);
});

it('a thread that breaks a promise hangs up on its clients, also on one that was on its way', async () => {
  const before = rings();
  const rig = await Rig.start();
  const there = rig.connect();
  there.socket.write(request({ type: COMMAND.READ, length: 4096 }));
  await once(there.socket, 'data');
  const { place } = rig.host.below();
  planeThread(place?.thread ?? null)?.say(place?.number ?? 0, {
    kind: 'call',
    id: 99,
    call: { name: 'swap', next: { legs: [], lower: [{ path: 'dm:x', number: 99 }] } as never },
  });
  const isHungUp = async ({ socket, ended }: Connected): Promise<void> => {
    await once(socket.resume(), 'close');
    expect(await ended).toBe('the I/O thread of the device has failed');
  };
  // Together: either may be closed first.
  await Promise.all([there, rig.connect()].map(isHungUp));
  await isHungUp(rig.connect());
  expect(rig.deaths).toEqual([
    expect.stringContaining('the underlying device runs in another thread'),
  ]);
  while (rings() > before) await sleep(10);
  rig.close();
});

it('a thread that is full of clients has places for the connections of /dev/nbdN', async () => {
  const rig = await Rig.start();
  const clients = Array.from({ length: DEFAULT_SERVER_LIMITS.maxConnections }, () => rig.connect());
  const invited = Array.from({ length: INVITED_CONNECTIONS }, () => rig.connect());
  for (const { socket } of [...clients, ...invited]) {
    socket.write(request({ type: COMMAND.READ, length: 512 }));
  }
  const all = [...clients, ...invited].map(async ({ socket, ended }) =>
    Promise.race([once(socket, 'data').then(() => 'served'), ended]),
  );
  expect(new Set(await Promise.all(all))).toEqual(new Set(['served']));
  await rig.end();
});

it('a client that has given up on a suspended device is seen, and can be dropped before the device goes on', async () => {
  const rig = await Rig.start();
  const calls = systemCalls();
  const { socket, ended, taken } = rig.connect();
  socket.write(request({ type: COMMAND.READ, length: 512 }));
  await once(socket, 'data');
  await rig.host.call('suspend', { flush: true });
  socket.write(request({ type: COMMAND.READ, length: 512 }));
  const fd = taken?.fd ?? -1;
  expect(calls.isHungUp(fd)).toBe(false);
  // The thread hears of the end of its requests, and from then on of nothing.
  await new Promise<void>((done) => socket.end(done));
  await rig.turns(5);
  expect(calls.isHungUp(fd)).toBe(false);
  socket.destroy();
  while (!calls.isHungUp(fd)) await sleep(10);
  taken?.drop('over');
  expect(await ended).toBe('over');
  await rig.host.call('resume', null);
  await rig.end();
});

it('a client that comes while a shorter table is on its way is told the shorter size', async () => {
  const rig = await Rig.start();
  const { socket, ended } = rig.connect();
  await rig.host.call('suspend', { flush: true });
  const refused = expect(rig.host.swap(NO_PLAN)).rejects.toThrow('a client has connected');
  expect(rig.offer.sizeBytes).toBe(LEG_BYTES / 2);
  await refused;
  expect(rig.offer.sizeBytes).toBe(LEG_BYTES);
  socket.destroy();
  await ended;
  const swapped = rig.host.swap(NO_PLAN);
  expect(rig.offer.sizeBytes).toBe(LEG_BYTES / 2);
  await swapped;
  expect(rig.offer.sizeBytes).toBe(LEG_BYTES / 2);
  await rig.host.call('resume', null);
  await rig.end();
});
