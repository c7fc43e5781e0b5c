/*
 * Usage: main.js SELECTION RESULTS_FILE, where SELECTION is the JSON of a `Selection`.
 * Runs as root in the guest, in an empty directory on tmpfs.
 *
 * The disks' virtual clock advances only while no other process of the guest is runnable. Both stacks
 * have then sent every request that they can, as they would on an infinitely fast CPU. dmiod's
 * timers follow that clock too (virtual-clock.ts). md's timers are set so that they do not fire in a trial.
 * The timer with which a thin pool commits its metadata cannot be set.
 */
import { closeSync, existsSync, ftruncateSync, openSync, readFileSync } from 'node:fs';
import { rmSync, writeFileSync, writeSync } from 'node:fs';
import { join } from 'node:path';
import { setImmediate as pollSockets, setTimeout as sleep } from 'node:timers/promises';

import { getItem } from '../../../core/base/assert.ts';
import { ROOT } from '../../support/root.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { ProcessGroup, type BenchProcess } from '../child-processes.ts';
import { isSelected, type DiskTrial, type Selection } from '../published/results.ts';
import { DISK_KINDS, DiskModel, type DiskKind } from './disk-model.ts';
import {
  DISKS,
  listExperiments,
  REBUILD_WINDOW,
  type Experiment,
  type Step,
} from './experiments.ts';
import { NbdDisk } from './nbd-disk.ts';
import { Timeline } from './timeline.ts';

const COMMAND_TIMEOUT_MS = 600_000;
const TICK_MS = 50;
const SHELL = ['env', `NODE=${process.execPath}`, `DIST=${join(ROOT, 'dist')}`, 'bash', '-ec'];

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

/**
 * Runs shell code outside a trial, while the daemon's clock keeps up with real time. Waits for udev,
 * which must not probe a disk during the next step.
 */
async function runShell(script: string): Promise<void> {
  if (script === '') return;
  console.log(`${Math.round(process.uptime())} s: ${script.replace(/\s+/g, ' ')}`);
  const argv = [...SHELL, `udevadm settle\n${script}\nudevadm settle`];
  const ticker = setInterval(() => advanceDaemonClock(TICK_MS), TICK_MS);
  await processes.run(argv, '.', COMMAND_TIMEOUT_MS).finally(() => clearInterval(ticker));
}

/**
 * Attaches a file as a disk. The kernel's writeback throttling is turned off, because it would judge the disk
 * by the real clock, and hold back md's writes.
 */
async function connectDisk(name: string, fd: number, kind: DiskKind): Promise<NbdDisk> {
  const disk = new NbdDisk(fd, kind);
  await disk.listen(`${name}.sock`);
  await runShell(`nbd-client -unix ${name}.sock /dev/${name} -block-size 512
    echo ${Number(kind.isRotational)} > /sys/block/${name}/queue/rotational
    echo 1280 > /sys/block/${name}/queue/max_sectors_kb
    echo 0 > /sys/block/${name}/queue/wbt_lat_usec`);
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

/**
 * Runs a step on new models of the disks, and returns what that has cost. A rebuild outlasts its
 * command, and is timed within REBUILD_WINDOW.
 */
async function measureCost(
  disks: readonly NbdDisk[],
  kind: DiskKind,
  { workload, run }: Pick<Step, 'workload' | 'run'>,
): Promise<Pick<DiskTrial, 'virtualMs' | 'seeks' | 'flushes'>> {
  const models = disks.map((disk) => (disk.model = new DiskModel(kind)));
  const timeline = new Timeline(models);
  const command = processes.start([...SHELL, run], '.');
  const runUntil = async (isDone: () => boolean): Promise<void> => {
    while (!isDone() && (command.exitStatus ?? 'exit 0') === 'exit 0') {
      await sleep(1);
      if (!(await isGuestIdle(disks))) continue;
      const beforeMs = timeline.nowMs;
      // If no request is waiting, the daemon may be waiting for one of its timers.
      advanceDaemonClock(timeline.advance() ? timeline.nowMs - beforeMs : 1);
    }
  };
  const countReadBytes = (): number => getItem(models, 0).readBytes;
  const isRebuild = workload === 'rebuild';
  if (isRebuild) await runUntil(() => countReadBytes() >= REBUILD_WINDOW.startBytes);
  const startMs = timeline.nowMs;
  await runUntil(() =>
    isRebuild ? countReadBytes() >= REBUILD_WINDOW.endBytes : command.exitStatus !== null,
  );
  const cost = {
    virtualMs: Number((timeline.nowMs - startMs).toFixed(2)),
    seeks: models.reduce((sum, { seeks }) => sum + seeks, 0),
    flushes: models.reduce((sum, { flushes }) => sum + flushes, 0),
  };
  for (const disk of disks) disk.model = null;
  while (timeline.advance());
  await processes.waitForOutput(command, COMMAND_TIMEOUT_MS);
  return cost;
}

/**
 * Starts the daemon of one experiment. User-mode Linux can need a mapping on the host for each page of a process. A
 * daemon that had run all experiments would exceed the host's `vm.max_map_count`, and then fault forever.
 */
async function startDaemon(): Promise<BenchProcess> {
  const preload = ['--import', join(ROOT, 'dist/test/bench/disk-models/virtual-clock.js')];
  const args = '--control control.sock --state-dir state --listen unix:nbd.sock --engine uring';
  const argv = [
    process.execPath,
    ...preload,
    join(ROOT, 'dist/daemon/main.js'),
    ...args.split(' '),
  ];
  const daemon = processes.start(argv, '.');
  await pollUntil(() => existsSync('control.sock') && existsSync('nbd.sock'), {
    description: 'dmiod has started',
    timeoutMs: COMMAND_TIMEOUT_MS,
  });
  return daemon;
}

async function runExperiment(experiment: Experiment, kind: DiskKind): Promise<DiskTrial[]> {
  const daemon = await startDaemon();
  const files = DISKS.map((name) => ({ name, fd: openSync(name, 'w+') }));
  for (const { fd } of files) ftruncateSync(fd, kind.sizeBytes);
  await runShell(experiment.format);
  const disks: NbdDisk[] = [];
  for (const { name, fd } of files) disks.push(await connectDisk(name, fd, kind));
  await runShell(experiment.prepare);
  const trials: DiskTrial[] = [];
  for (const step of experiment.steps) {
    for (const [name, text] of Object.entries(step.files ?? {})) writeFileSync(name, text);
    await runShell(step.before);
    if (step.warmUp !== undefined) await measureCost(disks, kind, { ...step, run: step.warmUp });
    const cost = await measureCost(disks, kind, step);
    const trial = { disk: kind.label, stack: experiment.stack, workload: step.workload, ...cost };
    console.log(`${Math.round(process.uptime())} s: TRIAL ${JSON.stringify(trial)}`);
    trials.push(trial);
    await runShell(step.after);
  }
  await daemon.stop();
  for (const { name, fd } of files) {
    await runShell(`nbd-client -disconnect /dev/${name}`);
    closeSync(fd);
    rmSync(name);
  }
  return trials;
}

const [selectionJson = '', resultsFile = ''] = process.argv.slice(2);
const selection = JSON.parse(selectionJson) as Selection;
advanceDaemonClock(TICK_MS);
const trials: DiskTrial[] = [];
// Each experiment runs on both kinds of disk before the next one starts.
const runs = DISK_KINDS.flatMap((kind) =>
  listExperiments(kind).map((experiment, index) => ({ kind, experiment, index })),
).toSorted((a, b) => a.index - b.index);
for (const { kind, experiment } of runs) {
  const steps = experiment.steps.filter(({ workload }) =>
    isSelected(selection.workloads, workload),
  );
  if (steps.length > 0 && isSelected(selection.stacks, experiment.stack))
    trials.push(...(await runExperiment({ ...experiment, steps }, kind)));
}
writeFileSync(resultsFile, JSON.stringify(trials));
await processes.stopAll();
