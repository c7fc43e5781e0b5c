// Tests that a long-running daemon does not accumulate memory, descriptors or threads. The model-based
// test checks only for open legs, because it restarts its daemons too often to see a trend.
import { readdirSync, readFileSync, rmSync } from 'node:fs';

import { call } from '../../cli/client/connection.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { needs } from '../support/capabilities.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';
import {
  DAEMON_ARGS,
  isReady,
  startProgram,
  startWithWrapper,
} from '../support/process/programs.ts';
import { runProgram } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const MIB = 2 ** 20;
/** One-time costs, such as buffers and compiled code, still grow during these cycles. */
const WARM_UP_CYCLES = 15;
/** The distance between the two measurements. */
const CYCLES = 40;
const CYCLES_PER_MEASUREMENT = 5;
/** glibc would otherwise raise this threshold and keep large buffers for reuse, which looks like a leak. */
const FIXED_MMAP_THRESHOLD = ['env', 'MALLOC_MMAP_THRESHOLD_=131072'];
/** V8 would otherwise enlarge its young generation during the measurement, which looks like a leak. */
const FIXED_YOUNG_GENERATION = ['--min-semi-space-size=4', '--max-semi-space-size=4'];
/** Makes SIGUSR2 collect the garbage of all threads, because V8 alone collects the old generation too rarely. */
const COLLECTION_ON_SIGNAL = [
  '--expose-gc',
  `--import=data:text/javascript,const channel = new BroadcastChannel('gc');
    channel.onmessage = () => gc();
    channel.unref();
    process.on('SIGUSR2', () => { channel.postMessage(null); gc(); });`,
];

const sandbox = new Sandbox();

/** Returns the current (VmRSS) or the highest (VmHWM) resident size of a process. */
function readMemoryMib(pid: number, field: 'VmRSS' | 'VmHWM'): number {
  const status = readFileSync(`/proc/${pid}/status`, 'utf8');
  return Number(new RegExp(`^${field}:\\s+(\\d+)`, 'm').exec(status)?.[1]) / 1024;
}

function measure(pid: number) {
  // The kernel starts and stops the workers of io_uring on demand.
  const isOwnThread = (tid: string): boolean => {
    try {
      return !readFileSync(`/proc/${pid}/task/${tid}/comm`, 'utf8').startsWith('iou-');
    } catch {
      return false;
    }
  };
  return {
    memoryMib: readMemoryMib(pid, 'VmRSS'),
    descriptors: readdirSync(`/proc/${pid}/fd`).length,
    threads: readdirSync(`/proc/${pid}/task`).filter(isOwnThread).length,
  };
}

/** Takes a mirror through a snapshot, a client that dies during a write, and a leg failure. */
async function runCycle(): Promise<void> {
  const control = sandbox.path('control.sock');
  const [name, leg] = ['data', sandbox.path('b.img')];
  const mirror = [sandbox.path('a.img'), leg];
  await call(control, 'create', { name, mirror, sizeBytes: 4 * MIB, snapshotSpaceBytes: 4 * MIB });
  await call(control, 'snapshot-create', { name });
  const client = await RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, name);
  const write = encodeRequest({ type: COMMAND.WRITE, length: MIB }, Buffer.alloc(MIB, 1));
  client.send(write);
  await client.readReply();
  client.socket.end(write.subarray(0, MIB / 2));
  await call(control, 'leg-fail', { name, leg });
  await call(control, 'leg-re-add', { name, leg });
  await call(control, 'wait', { name });
  await call(control, 'remove', { name, force: true });
  for (const path of mirror) rmSync(path);
}

it('uses no more memory, descriptors or threads after many mirrors and clients', async () => {
  const daemon = startWithWrapper(
    FIXED_MMAP_THRESHOLD,
    sandbox.dir,
    ...FIXED_YOUNG_GENERATION,
    ...COLLECTION_ON_SIGNAL,
    ...DAEMON_ARGS,
  );
  const { pid } = await daemon.waitUntil(() => isReady(daemon));
  // A mirror that stays keeps the I/O thread alive, which would otherwise take its leaks with it.
  sandbox.ok('create', 'other', '--mirror', 'c.img', 'd.img', '--size', '1M');
  const samples: ReturnType<typeof measure>[] = [];
  for (let cycle = -WARM_UP_CYCLES; cycle < CYCLES + CYCLES_PER_MEASUREMENT; cycle += 1) {
    const isMeasured = cycle >= 0 && cycle % CYCLES < CYCLES_PER_MEASUREMENT;
    if (isMeasured) daemon.signal('SIGUSR2');
    await runCycle();
    if (isMeasured) samples.push(measure(pid));
  }
  // A leak raises the minimum, whereas garbage and connections that are still closing do not.
  const getGrowth = (key: keyof (typeof samples)[number]): number => {
    const values = samples.map((sample) => sample[key]);
    const early = values.splice(0, CYCLES_PER_MEASUREMENT);
    return Math.min(...values) - Math.min(...early);
  };
  expect(getGrowth('descriptors')).toBeLessThan(6);
  expect(getGrowth('threads')).toBeLessThan(6);
  // A leak of one client's write in each cycle would add 40 MiB.
  expect(getGrowth('memoryMib')).toBeLessThan(25);
});

describe('on blank disks', () => {
  needs('loop devices');
  const disks: string[] = [];
  afterEach(() => {
    for (const disk of disks.splice(0)) runProgram('losetup', '--detach', disk);
  });

  it('needs little memory for the 500 MiB of zeros that a create reads from each disk', async () => {
    for (const file of [sandbox.path('a.img'), sandbox.path('b.img')]) {
      runProgram('truncate', '--size=600M', file);
      disks.push(runProgram('losetup', '--find', '--show', '--direct-io=on', file).trim());
    }
    const daemon = startProgram(sandbox.dir, ...DAEMON_ARGS);
    const { pid } = await daemon.waitUntil(() => isReady(daemon));
    const idleMib = readMemoryMib(pid, 'VmHWM');
    sandbox.ok('create', 'data', '--mirror', ...disks);
    // The peak grows by about 90 MiB. Buffers of 16 MiB would make that 170 MiB.
    expect(readMemoryMib(pid, 'VmHWM') - idleMib).toBeLessThan(130);
  });
});
