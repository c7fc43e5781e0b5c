// Tests that the daemon does not deadlock in writeback throttling, in a user-mode-linux guest with
// little memory.
//
// The kernel writes the dirty pages of a filesystem on /dev/nbd0 back through the daemon. If the
// kernel throttled the daemon because of those same pages, writeback would stall. The daemon sets
// PR_SET_IO_FLUSHER to prevent that stall.
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

interface Legs {
  readonly a: string;
  readonly b: string;
}

const FILES: Legs = { a: '/var/legs/a', b: '/var/legs/b' };
/** Block-device legs default to `cache=none`, so the daemon bypasses the page cache for them. */
const DISKS: Legs = { a: '/dev/ubdb', b: '/dev/ubdc' };
const LEG_BYTES = 600 * 2 ** 20;
/** The disks need extra space for the mirror's metadata because, unlike files, they cannot grow. */
const DISK_BYTES = LEG_BYTES + 2 ** 20;

/**
 * A negative control for manual runs. With DMIOD_VM_CONTROL=1 the daemon runs without
 * PR_SET_IO_FLUSHER, and every test must then fail.
 */
const NEGATIVE_CONTROL =
  process.env['DMIOD_VM_CONTROL'] === undefined
    ? ''
    : `mkdir -p /run/systemd/system/dmiod.service.d
  printf '[Service]\\nEnvironment=DMIOD_IO_FLUSHER=0\\n' > /run/systemd/system/dmiod.service.d/control.conf`;

/**
 * Returns a guest script in which 64 writers dirty twice the guest's memory in a filesystem on a
 * mirror of `a` and `b`. The script then checks the filesystem and compares the legs. `prepare` is
 * shell code that runs first.
 *
 * The dirty limit is 4 MiB, so the pages that are waiting for the daemon exceed the limit on their
 * own. A daemon that was throttled like any other writer would therefore wait for itself.
 *
 * The fixture fails a guest whose console stays silent for too long. To detect a deadlock, the
 * script therefore prints only while I/O makes progress. It also removes pool.conf, the guest's
 * override that shrinks the daemon's thread pool, so that the daemon has its normal number of
 * threads.
 */
const buildScript = (prepare: string, { a, b } = FILES): string => `
  ${prepare}
  ${NEGATIVE_CONTROL}
  rm /etc/systemd/system/dmiod.service.d/pool.conf
  systemctl daemon-reload
  systemctl restart dmiod
  mkdir -p /var/legs
  dmio create data --mirror ${a} ${b} --size ${LEG_BYTES} --assume-clean >/dev/null
  attach
  mkfs.ext4 -q /dev/nbd0
  mount /dev/nbd0 /mnt
  echo 2097152 > /proc/sys/vm/dirty_background_bytes
  echo 4194304 > /proc/sys/vm/dirty_bytes
  (last=
  while sleep 5; do
    progress=$(grep -w nbd0 /proc/diskstats | tr -s ' ' | cut -d' ' -f 9,11)
    [ "$progress" = "$last" ] || echo "PROGRESS $progress"
    last=$progress
  done > /dev/console) & watcher=$!
  echo DIRTYING > /dev/console
  fio --name=w --directory=/mnt --thread --numjobs=64 --size=7M --bs=128k --rw=write --ioengine=psync \\
    --end_fsync=1 --output=/run/fio.out
  echo WRITTEN > /dev/console
  kill $watcher
  umount /mnt
  e2fsck -fn /dev/nbd0
  dmio detach data
  legs_equal ${a} ${b}`;

/**
 * Shell code that selects the node engine, the I/O backend that writes from Node.js's thread pool
 * instead of through io_uring.
 */
const NODE_ENGINE = `
  sed -i 's/^#engine.*/engine = "node"/' /etc/dmiod/dmiod.toml
  grep '^engine = "node"' /etc/dmiod/dmiod.toml`;

const CASES = [
  ['memory', 'buffered file legs', buildScript('')],
  ['memory-node', 'buffered file legs with the node engine', buildScript(NODE_ENGINE)],
  ['memory-direct', 'O_DIRECT disk legs', buildScript('', DISKS)],
] as const;

it.each(CASES)(
  '%s: writes 448 MB through ext4 on %s with 224 MB of memory, and leaves the legs identical',
  async (name, _, script) => {
    guest = new Guest(name, { legBytes: DISK_BYTES });
    const { code, console } = await guest.boot(script, { memory: '224M' });
    expect(console).toContain('WRITTEN');
    expect(code).toBe(0);
  },
);
