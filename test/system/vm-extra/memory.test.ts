// Tests that the daemon neither deadlocks in writeback throttling nor stalls when programs use up the
// memory, in a user-mode-linux guest with little of it.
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
 * Returns a guest script in which 64 writers dirty more than the guest's memory in a filesystem on a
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
  # Remove the device's dirty limit, as on a kernel before 6.2, so that the writers reach the global limit.
  echo 0 > /sys/block/nbd0/bdi/strict_limit; echo 100 > /sys/block/nbd0/bdi/max_ratio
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

// The busy daemon takes about 240 MiB of the memory, so little remains for the page cache.
it.each(CASES)(
  '%s: writes 448 MB through ext4 on %s with 384 MB of memory, and leaves the legs identical',
  async (name, _, script) => {
    guest = new Guest(name, { legBytes: DISK_BYTES });
    const { code, console } = await guest.boot(script, { memory: '384M' });
    expect(console).toContain('WRITTEN');
    expect(code).toBe(0);
  },
);

const ROUNDS = 10;

/**
 * Returns a guest script in which programs use up the memory during a copy, until the OOM killer has
 * ended one. It prints the seconds that each round took, three times on md and then on the mirror.
 * A stalled guest cannot report anything, so the test also bounds the time of the whole boot.
 */
const buildExhaustionScript = (prepare: string): string => `
  ${prepare}
  rm /etc/systemd/system/dmiod.service.d/pool.conf
  systemctl daemon-reload
  systemctl restart dmiod
  mdadm --create /dev/md0 --quiet --run --level 1 --raid-devices 2 --assume-clean /dev/ubd[de]
  dmio create data --mirror /dev/ubd[bc] --assume-clean
  attach
  dmio doctor | grep 'memory protection'
  exhaust_memory() {
    # Discarding the previous round takes about as long on the disks of this guest as a round.
    mkfs.ext4 -qF -E nodiscard /dev/$1
    mount /dev/$1 /mnt
    local start=$SECONDS
    touch /run/copying
    while [ -e /run/copying ]; do dd if=/dev/zero of=/mnt/file bs=1M count=120 conv=notrunc status=none; done & copy=$!
    until [ -s /mnt/file ]; do sleep 0.1; done
    # One process of this guest cannot map enough memory. systemd stops the others after the first OOM kill.
    systemd-run --quiet --wait -p OOMScoreAdjust=500 -p LimitAS=200M \\
      sh -c 'for i in 1 2 3 4 5; do tail /dev/zero & done; wait' || true
    rm /run/copying
    wait $copy
    sync /mnt/file
    echo "ROUND $1 $((SECONDS - start))"
    umount /mnt
  }
  for round in 1 2 3; do exhaust_memory md0; done
  for round in $(seq ${ROUNDS}); do exhaust_memory nbd0; done
  [ "$(systemctl show -P NRestarts dmiod)" = 0 ]
  dmio status --check
  legs_equal`;

it.each([
  ['memory-exhausted', 'without swap', ''],
  ['memory-exhausted-swap', 'with swap', 'mkswap /dev/ubdf 65536; swapon /dev/ubdf'],
])('%s: keeps writing like md while the OOM killer works, %s', async (name, _, prepare) => {
  guest = new Guest(name, { legBytes: 2 ** 28, disks: 5 });
  const { code, console } = await guest.boot(buildExhaustionScript(prepare), {
    memory: '512M',
    // On a busy machine, a round takes more than a minute even on md.
    timeoutMs: (3 + ROUNDS) * 120_000,
  });
  const listSeconds = (device: string): number[] =>
    [...console.matchAll(new RegExp(`ROUND ${device} (\\d+)`, 'g'))].map(([, text]) =>
      Number(text),
    );
  expect(code).toBe(0);
  expect(listSeconds('nbd0')).toHaveLength(ROUNDS);
  expect(Math.max(...listSeconds('nbd0'))).toBeLessThanOrEqual(
    2 * Math.max(...listSeconds('md0')) + 30,
  );
  // The reports of the OOM killer overflow the kernel's log, but the console has all errors.
  expect(console.match(/Killed process/g)?.length).toBeGreaterThanOrEqual(ROUNDS + 3);
  expect(console).not.toMatch(/I\/O error|EXT4-fs error/);
  expect(console).toMatch(/ok +memory protection/);
});

/** Takes 150 MiB with mmap(MAP_POPULATE). In this guest, page faults would use up the memory far more slowly. */
const FAST_HOG = `for (1..150) { syscall 9, 0, 2**20, 3, 0x8022, -1, 0; select undef, undef, undef, 0.005 } sleep 1`;

// Only some runs deadlock with watermark boosting, so ../vm/attach.test.ts also checks that setting directly.
it("does not deadlock Debian 12's kernel when memory runs out suddenly", async () => {
  guest = new Guest('memory-debian-12', { kernel: 'debian 12', legBytes: 2 ** 28 });
  const script = `
    dmio create data --mirror /dev/ubd[bc] --assume-clean
    attach
    mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt
    echo '${FAST_HOG}' > /run/hog
    perl -MIO::Handle -e 'open F, ">/mnt/log"; while (syswrite F, "x") { F->sync; select undef, undef, undef, 0.05 }' &
    for round in $(seq ${2 * ROUNDS}); do
      start=$SECONDS
      touch /run/copying
      while [ -e /run/copying ]; do dd if=/dev/zero of=/mnt/file bs=1M count=110 conv=notrunc status=none; done & copy=$!
      until [ -s /mnt/file ]; do sleep 0.1; done
      systemd-run --quiet --wait -p OOMPolicy=continue -p OOMScoreAdjust=500 \\
        sh -c 'for i in 1 2 3 4; do perl /run/hog & done; wait' || true
      rm /run/copying; wait $copy; sync /mnt/file; rm /mnt/file
      echo "ROUND $((SECONDS - start))"
      [ $((SECONDS - start)) -le 60 ]
    done
    sysctl vm.watermark_boost_factor=15000
    dmio doctor | grep -E 'warn +watermark boost'
    systemctl restart systemd-sysctl
    dmio doctor | grep -E 'ok +watermark boost'`;
  // The script limits each round to a minute, and the boot must allow for all of them.
  const timeoutMs = (2 * ROUNDS + 2) * 60_000;
  const { code, console } = await guest.boot(script, { memory: '512M', timeoutMs });
  expect(code).toBe(0);
  expect(console.match(/Killed process/g)?.length).toBeGreaterThanOrEqual(ROUNDS);
  expect(console).not.toMatch(/I\/O error|EXT4-fs error/);
});
