// Defines what `npm run bench -- disk-models` measures. All commands are shell code for the guest.
import type { DiskKind } from './disk-model.ts';

const KIB = 2 ** 10;
const MIB = 2 ** 20;
const GIB = 2 ** 30;
const FILLED_BYTES = 128 * MIB;

/** The kernel's names of the disks, which are also the names of the files that hold their content. */
export const DISKS = ['nbd0', 'nbd1'];
const DEVICES = '/dev/nbd0 /dev/nbd1';

/** The part of a rebuild that is timed, as bytes read from the source. dmiod flushes more often before it. */
export const REBUILD_WINDOW = { startBytes: 256 * MIB, endBytes: 512 * MIB };

export interface Workload {
  readonly id: string;
  readonly title: string;
  readonly pattern: 'read' | 'write' | 'randread' | 'randwrite' | 'trim';
  readonly blockBytes: number;
  readonly depth: number;
  readonly requests: number;
  /** `filled` is a range in the middle of the disk, which favors metadata at neither end. */
  readonly area: 'filled' | 'whole';
  readonly flushesEachWrite?: true;
  /** The gap between two requests of the pattern `write`. */
  readonly skipBytes?: number;
}

const SEQUENTIAL = {
  blockBytes: MIB,
  depth: 4,
  requests: FILLED_BYTES / MIB,
  area: 'filled',
} as const;
const SCATTERED = { blockBytes: 4 * KIB, requests: 256, area: 'whole' } as const;
const COMMITS = { blockBytes: 8 * KIB, depth: 1, area: 'filled', flushesEachWrite: true } as const;

const SEQUENTIAL_WRITE: Workload = {
  id: 'sequential-write',
  title: 'Sequential write',
  pattern: 'write',
  ...SEQUENTIAL,
};
const RANDOM_WRITE: Workload = {
  id: 'write-16',
  title: 'Random write, depth 16',
  pattern: 'randwrite',
  ...SCATTERED,
  depth: 16,
};

export const MIRROR_WORKLOADS: readonly Workload[] = [
  { id: 'sequential-read', title: 'Sequential read', pattern: 'read', ...SEQUENTIAL },
  SEQUENTIAL_WRITE,
  { id: 'read', title: 'Random read, depth 1', pattern: 'randread', ...SCATTERED, depth: 1 },
  { id: 'read-16', title: 'Random read, depth 16', pattern: 'randread', ...SCATTERED, depth: 16 },
  RANDOM_WRITE,
  {
    id: 'commit',
    title: 'Overwrite 8 KiB and flush',
    pattern: 'randwrite',
    ...COMMITS,
    requests: 256,
  },
  // This comes last, because it destroys the data that the others need.
  {
    id: 'discard',
    title: 'Discard',
    pattern: 'trim',
    ...SEQUENTIAL,
    blockBytes: FILLED_BYTES / 4,
    requests: 4,
    depth: 1,
  },
];

export const SNAPSHOT_WORKLOADS: readonly Workload[] = [
  { ...SEQUENTIAL_WRITE, id: 'snapshot-write', title: 'Sequential overwrite' },
  // The writes are 8 MiB apart, so that each is the first in its chunk on both stacks.
  {
    id: 'snapshot-commit',
    title: 'Overwrite 8 KiB and flush',
    pattern: 'write',
    ...COMMITS,
    requests: FILLED_BYTES / (8 * MIB),
    skipBytes: 8 * MIB - COMMITS.blockBytes,
  },
];

/** One measurement. Only `run` is timed. */
export interface Step {
  readonly workload: string;
  readonly before: string;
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
  readonly fio: string;
}

const FIO = 'fio --name=bench --thread';
const DMIO = '$NODE $DIST/bin/dmio.js --control control.sock';
const MD_CREATE = 'mdadm --create /dev/md0 --run --level 1 --raid-devices 2 --bitmap internal';
const MD_STOP = 'udevadm settle; mdadm --stop /dev/md0';

function defineDmiod(snapshotSpace: string): Stack {
  return {
    name: 'dmiod',
    format: `${DMIO} create data --mirror nbd0 nbd1 --snapshot-space ${snapshotSpace}; ${DMIO} remove data`,
    // Suspending marks the mirror as clean, which would otherwise happen during the trial.
    start: `${DMIO} assemble ${DEVICES}; ${DMIO} suspend data; ${DMIO} resume data`,
    stop: `${DMIO} status data --check; ${DMIO} remove data`,
    fio: `${FIO} --ioengine=nbd --uri="nbd+unix:///data?socket=$PWD/nbd.sock"`,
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
};

/** Returns a thin volume of LVM on md, so that its snapshots are mirrored too, as they are in dmiod. */
function defineThin({ sizeBytes }: DiskKind): Stack {
  const deactivate = 'udevadm settle; vgchange --activate n vg';
  const create = `vgcreate --setautoactivation n vg /dev/md0
    lvcreate --yes --type thin --extents 95%FREE --virtualsize ${Math.floor((0.9 * sizeBytes) / GIB)}G --name data vg/pool`;
  return {
    name: 'thin',
    format: formatMd('$a $b', `${create}; ${deactivate}`),
    start: `${MD.start}; vgchange --activate y vg`,
    stop: `${deactivate}; ${MD.stop}`,
    fio: MD.fio.replace('/dev/md0', '/dev/vg/data'),
  };
}

/** Returns fio's command. fio picks the same random offsets in every run. */
function buildLoad({ fio }: Stack, workload: Workload, { sizeBytes }: DiskKind): string {
  const { pattern, blockBytes, depth, requests, area, skipBytes } = workload;
  const toWholeGib = (share: number): number => Math.floor((share * sizeBytes) / GIB) * GIB;
  const [offset, size] =
    area === 'filled' ? [toWholeGib(0.5), FILLED_BYTES] : [0, toWholeGib(0.98)];
  return [
    `${fio} --rw=${pattern}${skipBytes === undefined ? '' : `:${skipBytes}`}`,
    `--bs=${blockBytes} --iodepth=${depth} --norandommap`,
    `--offset=${offset} --size=${size} --io_size=${requests * blockBytes}`,
    `--fsync=${Number(workload.flushesEachWrite ?? false)} --end_fsync=${Number(pattern.endsWith('write'))}`,
  ].join(' ');
}

/** Each step starts the mirror, so that no cache is warm. */
function defineLoads(stack: Stack, kind: DiskKind): Experiment {
  // dmiod does not read unwritten regions from a disk, so everything that the workloads read is written first.
  const fills = [SEQUENTIAL_WRITE, RANDOM_WRITE].map((one) => buildLoad(stack, one, kind));
  const workloads = MIRROR_WORKLOADS.filter(
    ({ pattern }) => pattern !== 'trim' || kind.discardMs !== null,
  );
  return {
    stack: stack.name,
    format: stack.format,
    prepare: [stack.start, ...fills, stack.stop].join('\n'),
    steps: workloads.map((workload) => ({
      workload: workload.id,
      before: stack.start,
      run: buildLoad(stack, workload, kind),
      after: stack.stop,
    })),
  };
}

function defineSnapshots(stack: Stack, kind: DiskKind, create: string, remove: string): Experiment {
  return {
    stack: stack.name,
    format: stack.format,
    prepare: [stack.start, buildLoad(stack, SEQUENTIAL_WRITE, kind), stack.stop].join('\n'),
    steps: SNAPSHOT_WORKLOADS.map((workload) => ({
      workload: workload.id,
      before: `${stack.start}; ${create}`,
      run: buildLoad(stack, workload, kind),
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
          before: `${DMIO} assemble /dev/nbd0`,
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
