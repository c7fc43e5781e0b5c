// Builds the shell script that `npm run bench -- guest` runs in the guest.
//
// Each storage stack has two disks of its own, so that the trials of the stacks can alternate. A trial
// starts the device, runs a fixed number of requests, and stops the device. The disks' counters are
// read after the stop, because a stop writes everything that a stack has deferred: bitmap updates,
// checksums, and data that is only in dm-integrity's journal.

const KIB = 2 ** 10;
const MIB = 2 ** 20;
const DEVICE_MIB = 256;
const DEVICE_BYTES = DEVICE_MIB * MIB;
/** Leaves space for the metadata and the snapshot of every stack. */
export const DISK_BYTES = 2 * DEVICE_BYTES + 128 * MIB;

/** A way to mirror the disks $A and $B. All commands are shell code. */
interface Stack {
  readonly id: string;
  readonly label: string;
  readonly path: string;
  /** Creates and starts the device, and waits until its background work is complete. */
  readonly create: string;
  readonly start: string;
  /** Fails unless both copies are in sync. */
  readonly check: string;
  readonly stop: string;
}

const MIRROR_STACKS: readonly Stack[] = [
  {
    id: 'dmiod',
    label: 'dmiod',
    path: '/dev/dmiod/data',
    create: `dmio create data --mirror $A $B --size ${DEVICE_MIB}M --snapshot-space 0
      dmio wait data --in-sync
      dmio attach data`,
    start: 'dmio assemble $A $B; dmio attach data',
    check: 'dmio status data --check',
    stop: 'dmio detach data; dmio remove data',
  },
  {
    id: 'md',
    label: 'md',
    path: '/dev/md0',
    create: `echo 'AUTO -all' > /etc/mdadm/mdadm.conf
      mdadm --create /dev/md0 --run --level 1 --raid-devices 2 --bitmap internal --size ${DEVICE_MIB}M \\
        --assume-clean $A $B`,
    start: 'mdadm --assemble /dev/md0 $A $B',
    check:
      '[ $(cat /sys/block/md0/md/degraded) = 0 ]; [ $(cat /sys/block/md0/md/sync_action) = idle ]',
    stop: 'mdadm --stop /dev/md0',
  },
  {
    id: 'lvm',
    label: 'LVM with integrity',
    path: '/dev/vg/lv',
    create: `vgcreate --setautoactivation n vg $A $B
      lvcreate --yes --type raid1 --mirrors 1 --raidintegrity y --size ${DEVICE_MIB}M --name lv vg
      until [ $(lvs --all --noheadings -o sync_percent vg | grep '[0-9]' | grep -vc 100.00) = 0 ]; do sleep 2; done`,
    start: 'lvchange --activate y vg/lv',
    check: `dmsetup status vg-lv | grep -E ' AA ([0-9]+)/\\1 idle '`,
    stop: 'lvchange --activate n vg/lv',
  },
];

/** Returns a stack of LVM on md, so that the snapshot is mirrored too, as it is in dmiod. */
function defineLvmSnapshot(
  id: string,
  md: string,
  lvOptions: string,
  snapshotOptions: string,
): Stack {
  const snapshot = `lvcreate --snapshot ${snapshotOptions} --name snap ${id}/lv`;
  return {
    id,
    label: `LVM ${id}`,
    path: `/dev/${id}/lv`,
    create: `mdadm --create ${md} --run --level 1 --raid-devices 2 --bitmap internal --assume-clean $A $B
      vgcreate --setautoactivation n ${id} ${md}
      lvcreate --yes ${lvOptions} --name lv ${id}`,
    start: `mdadm --assemble ${md} $A $B; vgchange --activate y ${id}; ${snapshot}`,
    // The fifth attribute is I if the snapshot has overflowed.
    check: `lvs --noheadings -o lv_attr ${id}/snap | grep -v I`,
    stop: `lvremove --yes --select 'lv_name=snap' ${id}; vgchange --activate n ${id}; udevadm settle; mdadm --stop ${md}`,
  };
}

/** Each of these stacks takes a new snapshot when it starts. */
const SNAPSHOT_STACKS: readonly Stack[] = [
  {
    id: 'dmiod-snapshot',
    label: 'dmiod',
    path: '/dev/dmiod/origin',
    create: `dmio create origin --mirror $A $B --size ${DEVICE_MIB}M --snapshot-space ${DEVICE_MIB}M
      dmio wait origin --in-sync
      dmio attach origin`,
    start: 'dmio assemble $A $B; dmio snapshot create origin@snap; dmio attach origin',
    check: 'dmio status origin --check; dmio snapshot remove origin@snap',
    stop: 'dmio detach origin; dmio remove origin',
  },
  defineLvmSnapshot('classic', '/dev/md1', `--size ${DEVICE_MIB}M`, `--size ${DEVICE_MIB}M`),
  defineLvmSnapshot(
    'thin',
    '/dev/md2',
    `--type thin --size ${2 * DEVICE_MIB + 32}M --virtualsize ${DEVICE_MIB}M`,
    '',
  ),
];

export const STACKS = [...MIRROR_STACKS, ...SNAPSHOT_STACKS];

interface Workload {
  readonly id: string;
  readonly title: string;
  readonly pattern: 'write' | 'randwrite' | 'randread';
  readonly blockBytes: number;
  readonly depth: number;
  readonly requests: number;
  readonly flushesEachWrite?: true;
}

const RANDOM_WRITE = { pattern: 'randwrite', blockBytes: 4 * KIB } as const;

const MIRROR_WORKLOADS: readonly Workload[] = [
  { id: 'write-1', title: 'Random write, depth 1', ...RANDOM_WRITE, depth: 1, requests: 2048 },
  { id: 'write-32', title: 'Random write, depth 32', ...RANDOM_WRITE, depth: 32, requests: 8192 },
  {
    id: 'commit',
    title: 'Random write and flush',
    ...RANDOM_WRITE,
    depth: 1,
    requests: 512,
    flushesEachWrite: true,
  },
  {
    id: 'sequential',
    title: 'Sequential write',
    pattern: 'write',
    blockBytes: MIB,
    depth: 4,
    requests: 128,
  },
  {
    id: 'read-32',
    title: 'Random read, depth 32',
    pattern: 'randread',
    blockBytes: 4 * KIB,
    depth: 32,
    requests: 8192,
  },
];

/** Stacks that run the same workloads. The first is dmiod. */
export interface Comparison {
  readonly stacks: readonly Stack[];
  readonly workloads: readonly Workload[];
}

export const MIRRORING: Comparison = { stacks: MIRROR_STACKS, workloads: MIRROR_WORKLOADS };
export const SNAPSHOTS: Comparison = {
  stacks: SNAPSHOT_STACKS,
  workloads: [
    // With so few requests, nine in ten are the first in their chunk even if it has 64 KiB.
    {
      id: 'first-32',
      title: 'First random write, depth 32',
      ...RANDOM_WRITE,
      depth: 32,
      requests: 768,
    },
    {
      id: 'first-sequential',
      title: 'First sequential write',
      pattern: 'write',
      blockBytes: MIB,
      depth: 4,
      requests: 32,
    },
  ],
};

/** Returns all trials in the order in which they run. The order of the stacks reverses every round. */
export function listTrials(rounds: number): readonly (readonly [Workload, Stack, round: number])[] {
  return Array.from({ length: rounds }, (_, round) =>
    [MIRRORING, SNAPSHOTS].flatMap(({ stacks, workloads }) =>
      workloads.flatMap((workload) =>
        (round % 2 === 0 ? stacks : stacks.toReversed()).map(
          (stack) => [workload, stack, round] as const,
        ),
      ),
    ),
  ).flat();
}

/** Returns the name under which the script stores a trial in /host, without a file extension. */
export function formatTrialName(workload: Workload, stack: Stack, round: number): string {
  return `${workload.id}.${stack.id}.${round}`;
}

/** Sets $A and $B to the stack's disks. The first stack has /dev/ubdb and /dev/ubdc. */
function selectDisks(stack: Stack): string {
  const letters = 'bcdefghijklm'.slice(2 * STACKS.indexOf(stack));
  return `A=/dev/ubd${letters.charAt(0)} B=/dev/ubd${letters.charAt(1)}`;
}

function buildFioCommand(workload: Workload, path: string): string {
  const { pattern, blockBytes, depth, requests, flushesEachWrite = false } = workload;
  return [
    `fio --name=bench --thread --filename=${path} --allow_file_create=0 --direct=1`,
    `--ioengine=${depth === 1 ? 'psync' : 'libaio'} --iodepth=${depth} --rw=${pattern}`,
    `--bs=${blockBytes} --io_size=${requests * blockBytes} --fsync=${Number(flushesEachWrite)} --end_fsync=1`,
    '--unified_rw_reporting=mixed --lat_percentiles=1 --percentile_list=50:99:99.9 --output-format=json',
  ].join(' ');
}

/** Creates the device, fills it with data, warms it up with small requests, and stops it. */
function buildSetup(stack: Stack): string {
  const fio = `fio --name=setup --thread --filename=${stack.path} --allow_file_create=0 --direct=1 --ioengine=libaio`;
  return `echo "TRIAL setup of ${stack.id}"; ${selectDisks(stack)}
    ${stack.create}
    [ $(blockdev --getsize64 ${stack.path}) = ${DEVICE_BYTES} ]
    ${fio} --rw=write --bs=1M --iodepth=4 > /dev/null
    ${fio} --rw=randrw --bs=4k --iodepth=32 --io_size=32M > /dev/null
    udevadm settle
    ${stack.stop}`;
}

/** Writes fio's report to NAME.json, and the counters before and after the trial to NAME.counters. */
function buildTrial(workload: Workload, stack: Stack, round: number): string {
  const name = formatTrialName(workload, stack, round);
  return `echo "TRIAL ${name} at $SECONDS s"; ${selectDisks(stack)}
    ${stack.start}
    udevadm settle
    print_counters > ${name}.counters
    ${buildFioCommand(workload, stack.path)} > ${name}.json
    udevadm settle
    ${stack.check}
    ${stack.stop}
    print_counters >> ${name}.counters`;
}

/**
 * Returns the whole script. It installs /host/dmiod.deb, writes the versions to /host/versions, and
 * prints a line that starts with TRIAL before each step.
 */
export function buildScript(rounds: number): string {
  const trials = listTrials(rounds).map((trial) => buildTrial(...trial));
  return `
    # Prints the bytes written to $A and $B, and their flushes (Documentation/block/stat.rst).
    print_counters() {
      cat /sys/block/{\${A##*/},\${B##*/}}/stat | awk '{ s += $7; f += $16 } END { printf "%.0f %d\\n", s * 512, f }'
    }
    rm /etc/systemd/system/dmiod.service.d/pool.conf
    dpkg -i /host/dmiod.deb
    modprobe -a raid1 dm-raid dm-integrity dm-snapshot dm-thin-pool
    # The guest does not have thin_check.
    echo 'global { thin_check_executable = "" }' >> /etc/lvm/lvmlocal.conf
    { echo "Linux $(uname -r)"; dpkg-query -Wf '\${Package} \${Version}\\n' mdadm lvm2 fio; } > versions
    ${[...STACKS.map(buildSetup), ...trials].join('\n')}`;
}
