// The daemon serves the page cache of the machine it runs on, and memory for dirty pages runs out.
import { Guest } from './support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

interface Legs {
  readonly a: string;
  readonly b: string;
}

const FILES: Legs = { a: '/var/legs/a', b: '/var/legs/b' };
/** The daemon goes around the page cache: `cache=none` is the default of block devices. */
const DISKS: Legs = { a: '/dev/ubdb', b: '/dev/ubdc' };
const LEG_BYTES = 600 * 2 ** 20;
/** A disk cannot become longer for what the mirror remembers there. */
const DISK_BYTES = LEG_BYTES + 2 ** 20;

/** By hand, with DMIOD_VM_CONTROL=1: the daemon is refused PR_SET_IO_FLUSHER, and each test must fail. */
const NEGATIVE_CONTROL =
  process.env['DMIOD_VM_CONTROL'] === undefined
    ? ''
    : `mkdir -p /run/systemd/system/dmiod.service.d
  printf '[Service]\\nEnvironment=DMIOD_IO_FLUSHER=0\\n' > /run/systemd/system/dmiod.service.d/control.conf`;

/**
 * Twice the machine's memory is dirtied above the legs, by 64 writers at once. No
 * more than 4 MiB may be dirty before those who make more have to wait, so that what waits for the daemon alone is
 * above the limit, and a daemon that has to wait like everybody waits for itself. The console hears of progress only.
 * The daemon has as many threads as anywhere.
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
    look=$(grep -w nbd0 /proc/diskstats | tr -s ' ' | cut -d' ' -f 9,11)
    [ "$look" = "$last" ] || echo "LOOK $look"
    last=$look
  done > /dev/console) & look=$!
  echo DIRTYING > /dev/console
  fio --name=w --directory=/mnt --thread --numjobs=64 --size=7M --bs=128k --rw=write --ioengine=psync \\
    --end_fsync=1 --output=/run/fio.out
  echo WRITTEN > /dev/console
  kill $look
  umount /mnt
  e2fsck -fn /dev/nbd0
  dmio detach data
  legs_equal ${a} ${b}`;

/** Threads of the C library write, instead of io_uring. */
const NODE_ENGINE = `
  sed -i 's/^#engine.*/engine = "node"/' /etc/dmiod/dmiod.toml
  grep '^engine = "node"' /etc/dmiod/dmiod.toml`;

it.each([
  ['memory', 'buffered legs in files', buildScript('')],
  ['memory-node', 'buffered legs in files, the node engine', buildScript(NODE_ENGINE)],
  ['memory-direct', 'direct legs', buildScript('', DISKS)],
])(
  '%s: 448 MB through ext4 on %s, with 224 MB of memory: it ends, legs identical',
  async (name, _, script) => {
    guest = new Guest(name, { legBytes: DISK_BYTES });
    const { code, console } = await guest.boot(script, { memory: '224M' });
    expect(console).toContain('WRITTEN');
    expect(code).toBe(0);
  },
);
