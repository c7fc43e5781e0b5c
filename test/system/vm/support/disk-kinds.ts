// Takes a mirror through a short life on each kind of disk that scsi_debug can imitate. The checks use the
// disk's own counters, content and allocation. The guest's kernels have neither null_blk nor zoned devices.
import { Guest } from './guest.ts';
import { LOAD_SCRIPT } from './load.ts';
import { describeSteps, type Step } from './steps.ts';

/** The parameters of scsi_debug for each sector format. */
const FORMATS = {
  '512n': 'sector_size=512',
  '512e': 'sector_size=512 physblk_exp=3',
  '4Kn': 'sector_size=4096',
};

/** Without LBPRZ, scsi_debug returns the old data after an unmap, and WRITE SAME allocates. */
const PROVISIONINGS = {
  thick: '',
  'thin with LBPRZ': 'lbpu=1 lbpws=1 lbprz=1',
  'thin without LBPRZ': 'lbpu=1 lbpws=1 lbprz=0',
};

export interface DiskKind {
  readonly format: keyof typeof FORMATS;
  readonly provisioning: keyof typeof PROVISIONINGS;
  readonly hasWriteSame: boolean;
  readonly isRotating: boolean;
  readonly hasWriteCache: boolean;
  readonly engine: 'uring' | 'node';
}

/** Each format with each provisioning, with and without WRITE SAME. The other properties alternate. */
export const DISK_KINDS: readonly DiskKind[] = Object.keys(FORMATS)
  .flatMap((format) => Object.keys(PROVISIONINGS).map((provisioning) => ({ format, provisioning })))
  .flatMap((kind) => [true, false].map((hasWriteSame) => ({ ...kind, hasWriteSame })))
  .map((kind, i) => ({
    ...(kind as Pick<DiskKind, 'format' | 'provisioning' | 'hasWriteSame'>),
    isRotating: i % 4 >= 2,
    hasWriteCache: i % 5 !== 2,
    engine: i < 9 ? 'uring' : 'node',
  }));

/** SDEBUG_OPT_MEDIUM_ERR and SDEBUG_OPT_N_WCE of drivers/scsi/scsi_debug.c. */
const OPTION = { MEDIUM_ERROR: 0x2, NO_WRITE_CACHE: 0x1000 };

const HELPERS = `${LOAD_SCRIPT}
  # This replaces the load of LOAD_SCRIPT with a smaller one, in whole blocks of any disk.
  load() {
    until [ -e /run/stop ]; do
      fio --name=x --filename=$1 --ioengine=libaio --direct=1 --rw=randwrite --iodepth=8 --size=4M --bs=16k \\
        --rate_iops=100 --verify=crc32c --verify_fatal=1 --output=/run/fio.out
    done
  }
  driver=/sys/bus/pseudo/drivers/scsi_debug
  modprobe sd_mod
  head -c 4M /dev/urandom > /root/pattern
  use_engine() {
    [ $1 != "\${engine:-}" ] || return 0
    engine=$1; echo "engine = '$1'" > /etc/dmiod/dmiod.toml; systemctl restart dmiod
  }
  find_disk() {
    until ls -d $driver/adapter$1/host*/target*/*/block/sd?/queue &>/dev/null; do sleep 0.1; done
    ls $driver/adapter$1/host*/target*/*/block
  }
  # These read the fields of Documentation/block/stat.rst.
  count() { awk -v field=$2 '{ print $field }' /sys/block/$1/stat; }
  written_sectors() { count $1 7; }
  discarded_sectors() { count $1 14; }
  flushes() { count $1 16; }
  # scsi_debug shows the allocation of its first disk only.
  mapped_mib() { tr , '\\n' < $driver/map | awk -F- -v size=$block 'NF { n += $NF - $1 + 1 } END { print int(n * size / 2^20) }'; }
  write_pattern() { dd if=/root/pattern of=/dev/nbd0 bs=1M oflag=direct conv=fsync status=none; }
  # Checks the first 4 MiB of data on the disk $1, behind its label.
  holds() { dd if=/dev/$1 bs=1M skip=1 count=4 iflag=direct status=none | cmp -n 4M - $2; }
  # Fails the reads of the block at 1 MiB of the data, on both disks.
  damage() {
    echo $((2 * 2 ** 20 / block)) > /sys/module/scsi_debug/parameters/medium_error_start
    echo 1 > /sys/module/scsi_debug/parameters/medium_error_count
    echo $((options | ${OPTION.MEDIUM_ERROR})) > $driver/opts
  }
  heal() { echo $options > $driver/opts; }`;

function describeKind(kind: DiskKind): string {
  return [
    kind.format,
    kind.provisioning,
    kind.hasWriteSame ? 'WRITE SAME' : 'no WRITE SAME',
    kind.isRotating ? 'rotating' : 'solid-state',
    kind.hasWriteCache ? 'write cache' : 'no write cache',
    `${kind.engine} engine`,
  ].join(', ');
}

function listSteps(kind: DiskKind): Step[] {
  const isThin = kind.provisioning !== 'thick';
  // A disk that keeps the old data gets zeros written over it, because the legs must stay identical.
  const freedMib = kind.provisioning === 'thin with LBPRZ' ? 4 : 0;
  const steps = {
    'creates a mirror with the properties of the disk, and leaves a thin disk thin': `
      use_engine ${kind.engine}
      options=${kind.hasWriteCache ? 0 : OPTION.NO_WRITE_CACHE}
      modprobe scsi_debug add_host=2 per_host_store=1 dev_size_mb=64 delay=0 opts=$options \\
        ${FORMATS[kind.format]} ${PROVISIONINGS[kind.provisioning]}
      a=$(find_disk 0) b=$(find_disk 1); udevadm settle
      block=$(blockdev --getss /dev/$a)
      for disk in $a $b; do
        echo ${Number(kind.isRotating)} > /sys/block/$disk/queue/rotational
        ${kind.hasWriteSame ? '' : 'echo 0 > $(echo /sys/block/$disk/device/scsi_disk/*)/max_write_same_blocks'}
      done
      dmio create data --mirror /dev/$a /var/tmp/leg.img --size 32M
      attach
      [ $(blockdev --getss /dev/nbd0) = $(blockdev --getpbsz /dev/$a) ]
      [ $(cat /sys/block/nbd0/queue/rotational) = ${Number(kind.isRotating)} ]
      ${isThin ? '[ $(mapped_mib) -lt 4 ]' : ''}`,
    'writes, and flushes the cache of the disk': `
      before=$(flushes $a)
      write_pattern
      holds $a /root/pattern
      [ $(flushes $a) ${kind.hasWriteCache ? '-gt' : '-eq'} $before ]`,
    'passes a discard on as a discard, if the disk has that command': isThin
      ? `before=$(discarded_sectors $a) mapped=$(mapped_mib)
        blkdiscard --length 24M /dev/nbd0
        [ $(discarded_sectors $a) -ge $((before + 4 * 2048)) ]
        [ $(mapped_mib) -le $((mapped - ${freedMib})) ]
        holds $a /dev/zero
        write_pattern`
      : `[ $(cat /sys/block/nbd0/queue/discard_max_bytes) = 0 ] || blkdiscard --length 24M /dev/nbd0
        holds $a /root/pattern`,
    'rewrites a sector with a medium error in a scrub': `
      before=$(written_sectors $a)
      damage; dmio scrub data; heal
      dmesg -c | grep 'critical medium error'
      [ $(written_sectors $a) -gt $before ]
      dmio status data --json | jq -e '.devices[0].legs[0] | .state == "in-sync" and .errors.read > 0'
      holds $a /root/pattern`,
    'replaces a leg with a second disk': `
      dmio leg replace data /var/tmp/leg.img /dev/$b; dmio wait data --in-sync
      holds $b /root/pattern`,
    'gives up a block that has a medium error on both disks': `
      damage; fails dmio scrub data
      # Unlike a real disk, scsi_debug does not remap a written sector, so the command cannot read its zeros back.
      fails dmio zero-bad-blocks data 2> /root/error; heal
      grep 'has been overwritten with zeros, but no leg can read it' /root/error
      cp /root/pattern /root/expected
      dd if=/dev/zero of=/root/expected bs=4k seek=256 count=1 conv=notrunc status=none
      holds $a /root/expected; holds $b /root/expected`,
    'grows under load': `
      rm -f /run/stop; load /dev/nbd0 & fio=$!
      wait_for_writes; dmio resize data --size 40M; wait_for_writes
      touch /run/stop; wait $fio
      blockdev --getsize64 /dev/nbd0 | tee /root/size | grep -x $((40 * 2 ** 20))
      dmio detach data; dmio remove data
      legs_equal /dev/$a /dev/$b
      rm /var/tmp/leg.img; udevadm settle; modprobe -r scsi_debug`,
  };
  const title = describeKind(kind);
  return Object.entries(steps).map(([name, script]) => ({ name: `${title}: ${name}`, script }));
}

/** Defines the tests for `kinds`, which share one guest named `name`. */
export function describeDiskKinds(name: string, kinds: readonly DiskKind[]): void {
  const steps = kinds.flatMap(listSteps);
  describeSteps('a mirror on SCSI disks', () => new Guest(name), { helpers: HELPERS, steps });
}
