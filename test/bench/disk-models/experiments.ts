// Defines what `npm run bench -- disk-models` measures. All commands are shell code for the guest.
import type { DiskKind } from './disk-model.ts';
import { FILLED_BYTES, MIRROR_WORKLOADS, SCATTERED_WRITE, SEQUENTIAL_WRITE } from './workloads.ts';
import { SNAPSHOT_WORKLOADS, touchWholeDisk, touchWorkingSet } from './workloads.ts';
import type { Phase, Workload } from './workloads.ts';

const MIB = 2 ** 20;
const GIB = 2 ** 30;
const PHASES: readonly Phase[] = ['warm-up', 'trial'];

/** The kernel's names of the disks, which are also the names of the files that hold their content. */
export const DISKS = ['nbd0', 'nbd1'];
const DEVICES = '/dev/nbd0 /dev/nbd1';

/** The part of a rebuild that is timed, as bytes read from the source. dmiod flushes more often before it. */
export const REBUILD_WINDOW = { startBytes: 256 * MIB, endBytes: 512 * MIB };

/** One measurement. `warmUp` and `run` use the models of the disks, and only `run` is timed. */
export interface Step {
  readonly workload: string;
  /** The files that the commands read, by name. */
  readonly files?: Readonly<Record<string, string>>;
  readonly before: string;
  readonly warmUp?: string;
  readonly run: string;
  readonly after: string;
}

/** A series of measurements of one stack, on new disks. */
export interface Experiment {
  readonly stack: 'dmiod' | 'md' | 'thin';
  /** Runs on the sparse files, where no terabytes need zeroing, before they become disks. */
  readonly format: string;
  readonly prepare: string;
  readonly steps: readonly Step[];
}

/** A way to mirror the disks. */
interface Stack {
  readonly name: Experiment['stack'];
  /** Creates the mirror on the sparse files, and leaves it stopped. */
  readonly format: string;
  readonly start: string;
  /** Fails unless both copies are in sync, and stops the mirror. */
  readonly stop: string;
  /** Does the work that the mirror has deferred. */
  readonly settle: string;
  /** Fills dmiod's checksum cache, or makes the working set dirty in md's bitmap. */
  prepareWorkingSet(kind: DiskKind): string;
  /** Dirties the bitmap as sustained writes to the whole disk do, if the warm-up is too short for that. */
  prepareWholeDisk(kind: DiskKind): string;
  readonly fio: string;
  /** The name under which `fio` opens the mirror. */
  readonly device: string;
}

const FIO = 'fio --name=bench --thread';
const DMIO = '$NODE $DIST/bin/dmio.js --control control.sock';
const MD_CREATE = 'mdadm --create /dev/md0 --run --level 1 --raid-devices 2 --bitmap internal';
const MD_STOP = 'udevadm settle; mdadm --stop /dev/md0';

function defineDmiod(snapshotSpace: string): Stack {
  const fio = `${FIO} --ioengine=nbd --uri="nbd+unix:///data?socket=$PWD/nbd.sock" --filename=data`;
  const readFromLeg = (leg: number, kind: DiskKind): string =>
    `${DMIO} set data --read-policy prefer=${leg}; ${fio} ${touchWorkingSet(kind, 'read')}`;
  return {
    name: 'dmiod',
    format: `${DMIO} create data --mirror nbd0 nbd1 --snapshot-space ${snapshotSpace}; ${DMIO} remove data`,
    // Suspending marks the mirror as clean, which would otherwise happen during the trial.
    start: `${DMIO} assemble ${DEVICES}; ${DMIO} suspend data; ${DMIO} resume data`,
    stop: `${DMIO} status data --check; ${DMIO} remove data`,
    // A suspension stores the checksums, and cleans the bitmap.
    settle: `${DMIO} suspend data; ${DMIO} resume data`,
    // The data of each leg is verified with the checksums of the other.
    prepareWorkingSet: (kind) =>
      `${readFromLeg(0, kind)}; ${readFromLeg(1, kind)}; ${DMIO} set data --read-policy least-pending`,
    prepareWholeDisk: () => '',
    fio,
    device: 'data',
  };
}

/** Returns the code that creates an array of `legs`, in which $a and $b are the files, and runs `script` on it. */
function formatMd(legs: string, script = ''): string {
  return `a=$(losetup --find --show nbd0); b=$(losetup --find --show nbd1)
    ${MD_CREATE} --delay 3600 --assume-clean ${legs}
    ${script}
    ${MD_STOP}; losetup --detach $a $b`;
}

const DMIOD = defineDmiod('0');
const MD: Stack = {
  name: 'md',
  format: formatMd('$a $b'),
  start: `mdadm --assemble /dev/md0 ${DEVICES}; echo 0 > /sys/block/md0/md/safe_mode_delay`,
  stop: `[ $(cat /sys/block/md0/md/degraded) = 0 ]; [ $(cat /sys/block/md0/md/sync_action) = idle ]; ${MD_STOP}`,
  fio: `${FIO} --ioengine=libaio --direct=1 --allow_file_create=0 --filename=/dev/md0`,
  device: '/dev/md0',
  settle: '',
  prepareWorkingSet: (kind) => `${MD.fio} ${touchWorkingSet(kind, 'write')}`,
  // Only an SSD is fast enough to return to a chunk of 64 MiB before md would have cleaned it.
  prepareWholeDisk: (kind) => (kind.isRotational ? '' : `${MD.fio} ${touchWholeDisk(kind)}`),
};

/** Returns a thin volume of LVM on md, so that its snapshots are mirrored too, as they are in dmiod. */
function defineThin({ sizeBytes }: DiskKind): Stack {
  const deactivate = 'udevadm settle; vgchange --activate n vg';
  const create = `vgcreate --setautoactivation n vg /dev/md0
    lvcreate --yes --type thin --extents 95%FREE --virtualsize ${Math.floor((0.9 * sizeBytes) / GIB)}G --name data vg/pool`;
  return {
    ...MD,
    name: 'thin',
    format: formatMd('$a $b', `${create}; ${deactivate}`),
    start: `${MD.start}; vgchange --activate y vg`,
    stop: `${deactivate}; ${MD.stop}`,
    fio: MD.fio.replace('/dev/md0', '/dev/vg/data'),
    device: '/dev/vg/data',
  };
}

/** Returns the commands that run a workload without replay logs in full. */
function fill({ fio, device }: Stack, workload: Workload, kind: DiskKind): string {
  return PHASES.map((phase) => `${fio} ${workload.buildLoad(kind, phase, device).options}`).join(
    '\n',
  );
}

/** Each step starts the mirror, so that it inherits nothing from the previous one. */
function defineStep(stack: Stack, workload: Workload, kind: DiskKind): Step {
  const warmUp = workload.buildLoad(kind, 'warm-up', stack.device);
  const trial = workload.buildLoad(kind, 'trial', stack.device);
  return {
    workload: workload.id,
    files: { ...warmUp.logs, ...trial.logs },
    before: [
      stack.start,
      workload.usesWorkingSet ? stack.prepareWorkingSet(kind) : '',
      workload === SCATTERED_WRITE ? stack.prepareWholeDisk(kind) : '',
    ].join('\n'),
    warmUp: `${stack.fio} ${warmUp.options}`,
    run: `${stack.fio} ${trial.options}\n${workload.isReadOnly ? '' : stack.settle}`,
    after: stack.stop,
  };
}

function defineLoads(stack: Stack, kind: DiskKind): Experiment {
  // dmiod needs no checksums for unwritten regions, so everything that the workloads read is written first.
  const fills = [
    ...[SEQUENTIAL_WRITE, SCATTERED_WRITE].map((workload) => fill(stack, workload, kind)),
    `${stack.fio} ${touchWorkingSet(kind, 'write')}`,
  ];
  const workloads = MIRROR_WORKLOADS.filter(
    ({ id }) => id !== 'discard' || kind.discardMs !== null,
  );
  return {
    stack: stack.name,
    format: stack.format,
    prepare: stack.name === 'dmiod' ? [stack.start, ...fills, stack.stop].join('\n') : '',
    steps: workloads.map((workload) => defineStep(stack, workload, kind)),
  };
}

function defineSnapshots(stack: Stack, kind: DiskKind, create: string, remove: string): Experiment {
  return {
    stack: stack.name,
    format: stack.format,
    prepare: [stack.start, fill(stack, SEQUENTIAL_WRITE, kind), stack.stop].join('\n'),
    steps: SNAPSHOT_WORKLOADS.map((workload) => ({
      ...defineStep(stack, workload, kind),
      before: `${stack.start}; ${create}`,
      after: `${remove}; ${stack.stop}`,
    })),
  };
}

/** Times a creation with the default options, and a first durable write. */
function defineCreation({ name, fio }: Stack, create: string, after: string): Experiment {
  const run = `${create}; ${fio} --rw=write --bs=4k --offset=1G --size=4k --end_fsync=1`;
  const steps = [{ workload: 'create', before: '', run, after }];
  return { stack: name, format: '', prepare: '', steps };
}

/** Returns all experiments on one kind of disk. */
export function listExperiments(kind: DiskKind): readonly Experiment[] {
  const dmiodStop = `${DMIO} remove data`;
  return [
    defineLoads(DMIOD, kind),
    defineLoads(MD, kind),
    {
      stack: 'dmiod',
      // The data reaches beyond the window, because several regions are in flight.
      // The metadata enlarges the first file, so the second one has to follow.
      format: `${DMIO} create data --mirror nbd0 --snapshot-space 0
        ${DMIOD.fio} --rw=write --bs=1M --iodepth=4 --size=${REBUILD_WINDOW.endBytes + 32 * MIB}; ${dmiodStop}
        truncate --reference nbd0 nbd1`,
      prepare: '',
      steps: [
        {
          workload: 'rebuild',
          before: `${DMIO} assemble /dev/nbd0 --degraded`,
          run: `${DMIO} leg add data /dev/nbd1`,
          after: dmiodStop,
        },
      ],
    },
    {
      stack: 'md',
      format: formatMd('$a missing'),
      prepare: '',
      steps: [
        {
          workload: 'rebuild',
          // md's speed limit follows the real clock, so the model could not apply it correctly.
          before: `mdadm --assemble --run /dev/md0 /dev/nbd0; echo 10000000 > /sys/block/md0/md/sync_speed_max`,
          run: 'mdadm /dev/md0 --add /dev/nbd1',
          after: MD_STOP,
        },
      ],
    },
    defineCreation(DMIOD, `${DMIO} create data --mirror ${DEVICES}`, dmiodStop),
    defineCreation(MD, `${MD_CREATE} ${DEVICES}`, MD_STOP),
    defineSnapshots(
      defineDmiod(`${2 * FILLED_BYTES}`),
      kind,
      `${DMIO} snapshot create data@snap`,
      `${DMIO} snapshot remove data@snap --no-bookmark`,
    ),
    defineSnapshots(
      defineThin(kind),
      kind,
      'lvcreate --snapshot --name snap vg/data',
      'lvremove --yes vg/snap',
    ),
  ];
}
