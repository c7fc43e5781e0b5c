/*
 * Usage: main.js ROUNDS RESULTS_FILE. Runs as root in the guest, in an empty directory on tmpfs.
 *
 * The disks' virtual clock advances only while no other process of the guest is runnable. Both stacks
 * have then sent every request that they can, as they would on an infinitely fast CPU. dmiod's
 * timers follow that clock too (virtual-clock.ts). md's timers are set so that they do not fire in a trial.
 */
import { closeSync, existsSync, ftruncateSync, openSync, readFileSync } from 'node:fs';
import { rmSync, writeFileSync, writeSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { setImmediate as pollSockets, setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../../support/root.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { ProcessGroup } from '../child-processes.ts';
import { DiskModel, HARD_DISK, SATA_SSD, type DiskKind } from './disk-model.ts';
import { NbdDisk } from './nbd-disk.ts';
import { Timeline } from './timeline.ts';
import { buildLoadArgs, listWorkloads, PREPARATION, type Trial } from './workloads.ts';

const COMMAND_TIMEOUT_MS = 600_000;
const TICK_MS = 50;
/** The kernel's names of the disks, which are also the names of the files that hold their content. */
const DISKS = ['nbd0', 'nbd1'];
const DEVICES = DISKS.map((name) => `/dev/${name}`).join(' ');
const DMIO = `${process.execPath} ${join(ROOT, 'dist/bin/dmio.js')} --control control.sock`;

/** A way to mirror the disks. The commands are shell code. */
interface Stack {
  readonly name: string;
  /** Creates the mirror on the sparse files, where no terabytes need zeroing, and leaves it stopped. */
  readonly create: string;
  readonly start: string;
  /** Fails unless both copies are in sync, and stops the mirror. */
  readonly stop: string;
  readonly fioTarget: readonly string[];
}

const STACKS: readonly Stack[] = [
  {
    name: 'dmiod',
    create: `${DMIO} create data --mirror ${DISKS.join(' ')} --snapshot-space 0; ${DMIO} remove data`,
    // Suspending marks the mirror as clean, which would otherwise happen during the trial.
    start: `${DMIO} assemble ${DEVICES}; ${DMIO} suspend data; ${DMIO} resume data`,
    stop: `${DMIO} status data --check; ${DMIO} remove data`,
    fioTarget: ['--ioengine=nbd', `--uri=nbd+unix:///data?socket=${resolve('nbd.sock')}`],
  },
  {
    name: 'md',
    create: `loops=$(for file in ${DISKS.join(' ')}; do losetup --find --show $file; done)
      mdadm --create /dev/md0 --run --level 1 --raid-devices 2 --bitmap internal --delay 3600 --assume-clean $loops
      udevadm settle; mdadm --stop /dev/md0; losetup --detach $loops`,
    start: `mdadm --assemble /dev/md0 ${DEVICES}; echo 0 > /sys/block/md0/md/safe_mode_delay`,
    stop: `[ $(cat /sys/block/md0/md/degraded) = 0 ]; [ $(cat /sys/block/md0/md/sync_action) = idle ]
      mdadm --stop /dev/md0`,
    fioTarget: ['--ioengine=libaio', '--direct=1', '--filename=/dev/md0', '--allow_file_create=0'],
  },
];

const processes = new ProcessGroup();
const daemonClock = { fd: openSync('clock', 'w'), nowMs: 0 };

function advanceDaemonClock(byMs: number): void {
  daemonClock.nowMs += byMs;
  writeSync(
    daemonClock.fd,
    Float64Array.of(daemonClock.nowMs),
    0,
    Float64Array.BYTES_PER_ELEMENT,
    0,
  );
}

/** Runs shell code. udev must not probe a disk during the next step. */
async function runShell(script: string): Promise<void> {
  const argv = ['bash', '-ec', `udevadm settle\n${script}\nudevadm settle`];
  await runUntimed(argv);
}

/** Runs a program outside a trial, so that the daemon's clock keeps up with real time. */
async function runUntimed(argv: readonly string[]): Promise<void> {
  console.log(`${Math.round(process.uptime())} s: ${argv.join(' ').replace(/\s+/g, ' ')}`);
  const ticker = setInterval(() => advanceDaemonClock(TICK_MS), TICK_MS);
  await processes.run(argv, '.', COMMAND_TIMEOUT_MS).finally(() => clearInterval(ticker));
}

async function connectDisk(name: string, fd: number, kind: DiskKind): Promise<NbdDisk> {
  const disk = new NbdDisk(fd, kind);
  await disk.listen(`${name}.sock`);
  await runShell(`nbd-client -unix ${name}.sock /dev/${name} -block-size 512
    echo ${Number(kind.isRotational)} > /sys/block/${name}/queue/rotational
    echo 1280 > /sys/block/${name}/queue/max_sectors_kb`);
  return disk;
}

/** Returns true if no other thread is runnable, and nothing is on its way to or from the disks. */
async function isGuestIdle(disks: readonly NbdDisk[]): Promise<boolean> {
  const countReceived = (): number => disks.reduce((sum, disk) => sum + disk.receivedBytes, 0);
  const receivedBytes = countReceived();
  const isAlone = readFileSync('/proc/loadavg', 'ascii').includes(' 1/');
  await pollSockets();
  return isAlone && countReceived() === receivedBytes && !disks.some(({ isBusy }) => isBusy);
}

/** Runs fio on new models of the disks, and returns what that has cost. */
async function measureCost(
  disks: readonly NbdDisk[],
  kind: DiskKind,
  argv: readonly string[],
): Promise<Pick<Trial, 'virtualMs' | 'seeks' | 'flushes'>> {
  const models = disks.map((disk) => (disk.model = new DiskModel(kind)));
  const timeline = new Timeline(models);
  const fio = processes.start(argv, '.');
  while (fio.exitStatus === null) {
    await sleep(1);
    if (!(await isGuestIdle(disks))) continue;
    const beforeMs = timeline.nowMs;
    // If no request is waiting, the daemon may be waiting for one of its timers.
    advanceDaemonClock(timeline.advance() ? timeline.nowMs - beforeMs : 1);
  }
  const cost = {
    virtualMs: timeline.nowMs,
    seeks: models.reduce((sum, { seeks }) => sum + seeks, 0),
    flushes: models.reduce((sum, { flushes }) => sum + flushes, 0),
  };
  for (const disk of disks) disk.model = null;
  while (timeline.advance());
  await processes.waitForOutput(fio, COMMAND_TIMEOUT_MS);
  return cost;
}

/** Runs all trials of one stack on new disks. Each trial starts the mirror, so that no cache is warm. */
async function measureStack(stack: Stack, kind: DiskKind, rounds: number): Promise<Trial[]> {
  const files = DISKS.map((name) => ({ name, fd: openSync(name, 'w+') }));
  for (const { fd } of files) ftruncateSync(fd, kind.sizeBytes);
  await runShell(stack.create);
  const disks: NbdDisk[] = [];
  for (const { name, fd } of files) disks.push(await connectDisk(name, fd, kind));
  const fio = ['fio', '--name=bench', '--thread', ...stack.fioTarget];
  await runShell(stack.start);
  for (const workload of PREPARATION) await runUntimed([...fio, ...buildLoadArgs(workload, kind)]);
  const trials: Trial[] = [];
  for (let round = 0; round < rounds; round += 1) {
    for (const workload of listWorkloads(kind)) {
      await runShell(`${stack.stop}\nudevadm settle\n${stack.start}`);
      const cost = await measureCost(disks, kind, [...fio, ...buildLoadArgs(workload, kind)]);
      const trial = { disk: kind.label, stack: stack.name, workload: workload.title, ...cost };
      console.log(`${Math.round(process.uptime())} s: TRIAL ${JSON.stringify(trial)}`);
      trials.push(trial);
    }
  }
  await runShell(stack.stop);
  for (const { name, fd } of files) {
    await runShell(`nbd-client -disconnect /dev/${name}`);
    closeSync(fd);
    rmSync(name);
  }
  return trials;
}

const [rounds = '', resultsFile = ''] = process.argv.slice(2);
const daemonArgs = [
  '--control',
  'control.sock',
  '--state-dir',
  'state',
  '--listen',
  'unix:nbd.sock',
];
const preload = ['--import', join(ROOT, 'dist/test/bench/disk-models/virtual-clock.js')];
advanceDaemonClock(TICK_MS);
processes.start(
  [
    process.execPath,
    ...preload,
    join(ROOT, 'dist/daemon/main.js'),
    ...daemonArgs,
    '--engine',
    'uring',
  ],
  '.',
);
await pollUntil(() => existsSync('control.sock') && existsSync('nbd.sock'), {
  description: 'dmiod has started',
  timeoutMs: COMMAND_TIMEOUT_MS,
});
const trials: Trial[] = [];
for (const kind of [HARD_DISK, SATA_SSD])
  for (const stack of STACKS) trials.push(...(await measureStack(stack, kind, Number(rounds))));
writeFileSync(resultsFile, JSON.stringify(trials));
await processes.stopAll();
