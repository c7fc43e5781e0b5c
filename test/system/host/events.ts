// The things that happen to the host. To add one, add an entry to EVENTS.
import { checkAfterElsewhere, readElsewhere } from './elsewhere.ts';
import { STALL_LIMIT_MS, type Host } from './host.ts';

type Step = (host: Host, variant: string) => Promise<unknown>;

export interface HostEvent {
  /** Makes the event happen. The later events of the round begin when this step has finished. */
  readonly begin: Step;
  /** Waits for something that `begin` has left running. */
  readonly wait?: Step;
  /** Removes the cause of a lasting fault. It must not repair anything, because that is up to dmiod. */
  readonly end?: Step;
  /** Restores the configuration after the checks. */
  readonly cleanUp?: Step;
  /** The seed chooses one, unless the event is given as NAME=VARIANT. */
  readonly variants?: readonly string[];
  /** The filesystem would die on md too, so the database may get errors. */
  readonly isFatal?: true;
  /** The events that cannot be in the same round. It is enough if one of the two names the other. */
  readonly excludes?: readonly string[];
}

/** WatchdogSec= of dmiod.service, after which systemd replaces a stopped daemon. */
const WATCHDOG_MS = 60_000;

/**
 * Copies to the mirror through the page cache, while programs use up all memory and swap. There are
 * several programs, because a process in this guest cannot map much more than 200 MiB.
 */
const EXHAUST_MEMORY = `
  rm -f /run/killed /host/copied
  {
    code=0
    until [ -e /run/killed ]; do
      dd if=/dev/zero of=/srv/data/copy bs=1M count=110 conv=notrunc status=none || code=$?
    done
    sync /srv/data/copy && rm /srv/data/copy || code=$?
    echo $code > /host/copied
  } &
  {
    sleep 1
    systemd-run --quiet --wait --property=OOMPolicy=continue --property=OOMScoreAdjust=500 \\
      sh -c 'for i in 1 2 3 4; do perl -e "\\$\\$x = q(x); \\$\\$x x= 150e6; sleep 3" & done; wait' || true
    touch /run/killed
  } &`;

/** Takes every free block, including those reserved for root, and keeps taking the blocks that become free. */
const FILL_ROOT = `
  for pass in 1 2; do
    fallocate -l 4G /var/log/filler$pass || true
    cat /dev/zero >> /var/log/filler$pass || true
    sync -f /
  done 2> /dev/null
  fails dd if=/dev/zero of=/var/log/filler3 count=1 status=none
  systemd-run --quiet --unit=filler bash -c \\
    'while :; do printf %4096s >> /var/log/filler3 || read -t 0.1 <> /run/never; done 2> /dev/null'`;

async function reattach(host: Host, options = ''): Promise<void> {
  await host.stopDatabase();
  await host.run(`dmio detach data --unmount; dmio attach data ${options}; mount /srv/data`);
  await host.startDatabase();
}

async function reboot(host: Host): Promise<void> {
  await host.shutDown();
  await host.powerOn();
  // The filesystem would replay its journal if the shutdown had not unmounted it.
  await host.run(`fails grep -E '(EXT4-fs|XFS) \\(nbd.*recovery' <(dmesg)`);
}

function waitForDatabaseError(host: Host): Promise<void> {
  return host.waitUntil('the database has got an error', () => host.hasDatabaseFailed);
}

function defineElsewhere(stop: (host: Host) => Promise<void>): HostEvent {
  return {
    begin: (host) => readElsewhere(host, () => stop(host)),
    cleanUp: checkAfterElsewhere,
    excludes: [
      // The event needs a working mirror and root filesystem.
      ...['full-root', 'read-only-root', 'frozen-root', 'pull-both-disks', 'outage'],
      // The copy needs the host to stay on.
      'memory',
      // The event must know which legs are in sync.
      ...['shutdown-elsewhere', 'crash-elsewhere'],
    ],
  };
}

export const EVENTS: Readonly<Record<string, HostEvent>> = {
  'full-root': {
    begin: (host) => host.run(FILL_ROOT),
    end: (host) => host.run('systemctl stop filler || true; rm -f /var/log/filler?; sync -f /'),
    excludes: ['upgrade', 'read-only-root'],
  },
  // ext4 stays read-only after an error, until it is mounted again.
  'read-only-root': {
    begin: async (host) => {
      host.kernelArgs.add('ro');
      await host.run(`sync -f /; mount -o remount,errors=remount-ro /
        echo event > /sys/fs/ext4/ubda/trigger_fs_error; fails touch /probe`);
    },
    end: async (host) => {
      host.kernelArgs.delete('ro');
      const { code } = await host.attempt('mount -o remount,rw /; touch /probe');
      if (code !== 0) await reboot(host);
    },
    excludes: ['upgrade'],
  },
  // As for a snapshot of a virtual machine. A timer would block systemd itself, which writes a stamp file.
  'frozen-root': {
    begin: (host) => host.run("systemctl stop '*.timer'; fsfreeze --freeze /"),
    end: (host) => host.run('fsfreeze --unfreeze /; systemctl start timers.target'),
    excludes: [
      ...['full-root', 'read-only-root', 'upgrade', 'reboot', 'power-cut'],
      // A daemon cannot exit while one of its writes waits for the thaw (docs/reference/limits.md).
      ...['signal', 'restart', 'outage'],
      // udev calls mkdir("/dev") when it creates a directory for links, and then waits for the thaw.
      'attach',
    ],
  },
  // The mirror keeps running, but the next daemon does not know it. I/O then waits for the printed command.
  'delete-state': {
    begin: async (host) => {
      // The rename keeps the daemon from adding a file while rm is running.
      await host.run('mv /var/lib/dmiod /var/lib/gone; rm -r /var/lib/gone');
      await host.waitForCommit();
      await host.run(`systemctl restart dmiod; await_devices; refused 12 dmio status --check
        dmio status | grep -x ' *dmio assemble --scan'; dmio assemble --scan`);
    },
    excludes: ['full-root', 'read-only-root', 'frozen-root'],
  },
  'pull-disk': {
    variants: ['1', '2'],
    begin: (host, n) => {
      host.kernelArgs.add(`guest.pulled${n}`);
      return host.run(`disk pull ${n}`);
    },
    end: (host, n) => {
      host.kernelArgs.delete(`guest.pulled${n}`);
      return host.run(`disk connect ${n}; udevadm wait /dev/disk/by-id/DISK${n}`);
    },
  },
  memory: {
    begin: (host) => host.run(EXHAUST_MEMORY),
    wait: async (host) => {
      await host.waitUntil('the copy has ended', () => host.read('copied') !== '');
      await host.run('grep -x 0 /host/copied; grep "Out of memory" <(dmesg --read-clear)');
    },
    // These would end the copy.
    excludes: ['attach', 'reboot', 'power-cut'],
  },
  'pull-both-disks': {
    isFatal: true,
    variants: ['1', '2'],
    begin: async (host, first) => {
      await host.run(`disk pull ${first}; disk pull $((3 - ${first}))`);
      await waitForDatabaseError(host);
    },
    end: (host) =>
      host.run('disk connect 1; disk connect 2; udevadm wait /dev/disk/by-id/DISK{1,2}'),
    excludes: ['pull-disk', 'memory', 'outage', 'attach', 'reboot', 'power-cut', 'read-only-root'],
  },
  // The daemon stays down for longer than the kernel waits, which is shortened from five minutes.
  outage: {
    isFatal: true,
    begin: async (host) => {
      await reattach(host, '--dead-timeout 2');
      await host.run('systemctl stop dmiod.socket dmiod');
      await waitForDatabaseError(host);
      // A failed write of data alone would leave the filesystem alive, unlike one of its journal.
      await host.attempt('touch /srv/data/probe; sync /srv/data/probe');
    },
    cleanUp: (host) => reattach(host),
    excludes: ['memory', 'signal', 'attach', 'reboot', 'power-cut', 'read-only-root'],
  },
  'shutdown-elsewhere': defineElsewhere((host) => host.shutDown()),
  'crash-elsewhere': defineElsewhere((host) => host.cutPower()),
  signal: {
    variants: 'TERM KILL INT HUP QUIT ABRT SEGV BUS USR1 USR2 PIPE ALRM XFSZ RTMIN STOP'.split(' '),
    begin: (host, signal) => {
      if (signal === 'STOP') host.stallLimitMs = STALL_LIMIT_MS + WATCHDOG_MS;
      return host.run(
        `until systemctl kill --kill-whom=main --signal=${signal} dmiod; do sleep 0.2; done`,
      );
    },
  },
  restart: { begin: (host) => host.run('systemctl restart dmiod') },
  upgrade: { begin: (host) => host.run('dpkg --install /host/dmiod.deb') },
  attach: { begin: (host) => reattach(host) },
  reboot: { begin: reboot },
  'power-cut': {
    begin: async (host) => {
      await host.cutPower();
      await host.powerOn();
    },
  },
};
