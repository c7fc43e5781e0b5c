// The table of the commands that change an attached device, as guest steps with verifying I/O in flight.
// test/unit/cli/busy-device.test.ts checks that no command of dmio is missing.
import type { Step } from './steps.ts';

export type Engine = 'uring' | 'node';

/** The name of a step, and its script. The device `data` is attached as /dev/nbd0. */
type Row = readonly [name: string, script: string];

/**
 * Defines these functions:
 *
 * - `start_load` starts fio, which writes and verifies /dev/nbd0 at a low rate, because the guest has one CPU.
 * - `check_load` waits for further I/O, and fails if fio has ended or the kernel has failed a request.
 * - `flooded COMMAND` runs the command while a reader keeps the queue full. The reader has the highest priority,
 *   because on one CPU the daemon would otherwise empty the queue before it does anything else.
 * - `has_size MIB` succeeds if /dev/nbd0 has that size.
 * - `use_engine ENGINE` restarts dmiod with that engine, and with the rest of its config file from standard input.
 * - `other ARGS` runs dmio for the second daemon.
 *
 * dmio gets a timeout, so that a deadlock fails its own step instead of the whole guest.
 */
export const BUSY_HELPERS = `
  set -o errtrace
  dmio() { timeout 120 dmio "$@"; }
  other() { dmio --control /run/other/control.sock "$@"; }
  wait_for_requests() {
    local reads writes goal=
    while read -r reads _ _ _ writes _ < /sys/block/nbd0/stat
      ((reads + writes < \${goal:=$((reads + writes + $1))})); do
      kill -0 $load; sleep 0.05
    done
  }
  start_load() {
    fio --name=load --filename=/dev/nbd0 --ioengine=libaio --direct=1 --rw=randwrite --bs=4k --size=256k --iodepth=4 \\
      --rate_iops=40 --loops=1000000 --verify=crc32c --verify_fatal=1 --verify_state_save=0 --output=/run/load.out &
    load=$!
    wait_for_requests 32
  }
  check_load() { wait_for_requests 8; kill -0 $load; fails grep 'I/O error, dev nbd0' <(dmesg); }
  flooded() {
    nice -n -20 fio --name=flood --filename=/dev/nbd0 --ioengine=libaio --direct=1 --rw=randread --bs=512k \\
      --size=8M --iodepth=16 --time_based --runtime=1h --output=/dev/null &
    local flood=$!
    wait_for_requests 200
    "$@"
    kill $flood; wait $flood || true
  }
  has_size() { [ $(< /sys/block/nbd0/size) = $(($1 << 11)) ]; }
  use_engine() {
    { echo "engine = '$1'"; cat; } > /etc/dmiod/dmiod.toml
    systemctl restart dmiod
    dmio version | grep "engine $1,"
  }`;

/** Each row starts and ends with two legs that are in sync. */
const ONE_HOST_ROWS: readonly Row[] = [
  ['grows the device', 'flooded dmio resize data 12M; has_size 12'],
  ['sets options', 'dmio set data --read-policy prefer=1 --verify-reads'],
  [
    'fails a leg, and resyncs it with a pause',
    `dmio leg fail data /srv/b.img; check_load
     dmio resync data --pause; dmio leg re-add data /srv/b.img; dmio resync data
     dmio wait data --in-sync`,
  ],
  [
    'adds, removes and replaces legs',
    `dmio leg add data /srv/c.img --create; dmio wait data --in-sync
     dmio leg remove data /srv/a.img
     dmio leg replace data /srv/b.img /srv/d.img --create; dmio wait data --in-sync`,
  ],
  ['scrubs the legs', 'dmio scrub data --repair'],
  [
    'handles bad blocks, warnings and lost clients',
    'dmio zero-bad-blocks data; dmio acknowledge data; dmio clients data --forget',
  ],
  [
    'adds a snapshot store, and takes and holds a snapshot',
    'dmio snapshot create data@one; dmio snapshot hold data@one; dmio snapshot release data@one',
  ],
  ['makes a backup', 'dmio backup create data /srv/backup'],
  [
    'enlarges the snapshot store, and removes a snapshot',
    'dmio resize data --snapshot-space 16M; dmio snapshot remove data@one',
  ],
  [
    'suspends and resumes the device',
    `dmio suspend data
     while read -r reads writes < /sys/block/nbd0/inflight; ((reads + writes == 0)); do sleep 0.05; done
     dmio resume data`,
  ],
  ['reloads and restarts the daemon', 'systemctl reload dmiod; systemctl restart dmiod'],
];

/** Follows ONE_HOST_ROWS. Only the default engine runs this row, because it is slow and never reaches the engine. */
const REFUSALS: Row = [
  'refuses to replace the content or to remove the device',
  `dmio snapshot create data@two
   refused 5 dmio snapshot rollback data@two
   refused 5 dmio restore /srv/backup/data-*.img data
   refused 5 dmio remove data`,
];

/** The rows begin while the other daemon serves the device, and this one forwards to it. */
const TWO_HOST_ROWS: readonly Row[] = [
  [
    'grows the device on the serving host',
    `grow() { other resize data 12M; until has_size 12; do dmio attached > /dev/null; done; }
     flooded grow`,
  ],
  ['grows the device on the forwarding host', 'flooded dmio resize data 16M; has_size 16'],
  ['moves the mirror here and back', 'dmio move data; check_load; other move data'],
  [
    'continues without the serving host after its loss',
    'systemctl kill --signal=KILL other; dmio failover other',
  ],
];

/** The scripts of all rows. */
export const BUSY_SCRIPTS = [...ONE_HOST_ROWS, REFUSALS, ...TWO_HOST_ROWS].map(
  ([, script]) => script,
);

/** Returns the steps that attach the device which `create` makes, go through `rows`, and detach the device. */
function toSteps(title: string, create: string, rows: readonly Row[], connections: number): Step[] {
  const attach = `${create}\nattach --connections ${connections}; dmesg --clear; start_load`;
  const checked = [['attaches the device', attach], ...rows].map(([name, script]) => ({
    name: `${title}: ${name}`,
    script: `${script}\ncheck_load`,
  }));
  const detach = {
    name: `${title}: detaches the device by force, which fails its I/O`,
    script: `
      # The load writes 64 blocks and then verifies them, so this includes a whole verification.
      wait_for_requests 192
      dmio detach data --force; fails wait $load
      while [ -e /sys/block/nbd0/pid ]; do sleep 0.1; done`,
  };
  return [...checked, detach];
}

/** Returns the steps for a mirror on one host. They leave no device behind. */
export function listOneHostSteps(engine: Engine, connections: number): Step[] {
  const create = `
    use_engine ${engine} < /dev/null
    dmio create data --mirror /srv/a.img /srv/b.img --size 8M`;
  const title = `${engine} engine`;
  const remove = {
    name: `${title}: leaves the legs equal`,
    script: `
      dmio remove data
      cmp -n 12M /srv/c.img /srv/d.img
      rm -r /srv/?.img /srv/backup`,
  };
  const rows = engine === 'uring' ? [...ONE_HOST_ROWS, REFUSALS] : ONE_HOST_ROWS;
  return [...toSteps(title, create, rows, connections), remove];
}

/** Returns the steps for a volume on two hosts, which must come last. A second daemon is the other host. */
export function listTwoHostSteps(engine: Engine, connections: number): Step[] {
  const create = `
    (umask 077; echo ${'5a'.repeat(32)} > /etc/dmiod/peers.key)
    use_engine ${engine} <<END
[peers]
hosts = { $(uname -n) = "127.0.0.1", other = "127.0.0.2" }
key-file = "/etc/dmiod/peers.key"
directory = "/srv/dmiod"
END
    mkdir -p /run/other /srv/other
    sed s,/srv/dmiod,/srv/other, /etc/dmiod/dmiod.toml > /run/other/dmiod.toml
    systemd-run --unit=other dmiod --config /run/other/dmiod.toml --host-name other \\
      --control /run/other/control.sock --listen unix:/run/other/nbd.sock --state-dir /run/other/state
    until [ -S /run/other/control.sock ]; do systemctl -q is-active other; sleep 0.2; done
    other create data --on other $(uname -n) --size 8M`;
  return toSteps(`${engine} engine, two hosts`, create, TWO_HOST_ROWS, connections);
}
