// Boots the current version on the disks, configuration and state directory of a host that ran commit
// a24cd482 until a power cut. test/fixtures/make-a24cd482-host.ts shows how each device was created.
//
// The guest's scripts stop at the first failed command. `refused CODE COMMAND` requires that exit
// code, and `legs_equal LEG LEG` compares the first /root/size bytes of two legs.
import { execFileSync } from 'node:child_process';
import { readFileSync, renameSync } from 'node:fs';
import { join } from 'node:path';

import type { StatusReport } from '../../core/control/status.ts';
import { ROOT } from '../support/root.ts';
import { Guest } from './support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

/** Restores the old host's files, and corrects the configuration as the error messages advise. */
const RESTORE_SCRIPT = `
  systemctl stop dmiod.socket dmiod.service
  rm -r /var/lib/dmiod
  tar -C / -xf /host/root.tar
  refused 1 dmiod --check-config 2> /host/errors
  sed -i 's/^when-alone/on-peer-loss/' /etc/dmiod/dmiod.toml
  refused 1 dmiod --check-config 2>> /host/errors
  sed -i '/^\\[hooks]/,$d' /etc/dmiod/dmiod.toml
  sync`;

/** The old version filled the first 256 KiB of each device with lines that contain its name. */
const CHECK_SCRIPT = `
  # The boot does not wait for this mount, because its fstab entry has the option nofail.
  while [ -n "$(systemctl list-jobs --no-legend mnt.mount)" ]; do sleep 0.2; done
  grep kept /mnt/file
  [ $(findmnt -no SOURCE /mnt) = /dev/nbd1 ]
  [ /dev/dmiod/data -ef /dev/nbd1 ]
  [ $(cat /sys/block/nbd1/queue/io_timeout) = 5000 ]
  dmio --json attached > /host/attached.json
  systemctl is-active dmiod-monitor.service
  journalctl -o cat > /run/journal; fails grep -E 'ordering cycle|did not appear' /run/journal
  for name in core data unclean; do dmio wait $name --in-sync; done
  dmio --json status > /host/status.json

  content() { { yes $1 2>/dev/null || true; } | head -c 256K; }
  for name in configured checked options external disklog core degraded linear; do
    nbdcopy "nbd+unix:///$name?socket=/run/dmiod/nbd.sock" /run/content
    content $name | cmp -n 256K - /run/content
  done
  cd /srv
  echo $((512 * 1024)) > /root/size
  legs_equal unclean-a.img unclean-b.img
  content unclean | cmp -n 256K - unclean-b.img
  dmio leg re-add degraded /srv/degraded-c.img
  dmio wait degraded --in-sync
  legs_equal degraded-a.img degraded-c.img

  # Only the old version's checksums can show that the second leg has the correct data.
  echo corrupt | dd of=checked-a.img conv=notrunc status=none
  dmio scrub checked --repair
  content checked | cmp -n 256K - checked-a.img`;

it('serves the devices of commit a24cd482 with their data, options and boot setup', async () => {
  guest = new Guest('old-version', { disks: 3 });
  const shared = (file: string): string => join(guest.shareDir, file);
  const archive = join(ROOT, 'test/fixtures/a24cd482-host.tar.gz');
  execFileSync('tar', ['--no-same-owner', '-C', guest.shareDir, '-xzf', archive]);
  for (const disk of ['disk0', 'disk1', 'disk2'])
    renameSync(shared(`${disk}.img`), guest.disk(disk));

  for (const script of [RESTORE_SCRIPT, CHECK_SCRIPT]) {
    const { code, console } = await guest.boot(script);
    expect(console).not.toContain('FAILED');
    expect(code).toBe(0);
  }

  const errors = readFileSync(shared('errors'), 'utf8');
  expect(errors).toMatch(/when-alone.*on-peer-loss.*\n.*hooks.*dmio monitor --run/);
  expect(JSON.parse(readFileSync(shared('attached.json'), 'utf8'))).toMatchObject({
    attached: [{ name: 'data', device: '/dev/nbd1', connections: 2 }],
  });
  const { devices } = JSON.parse(readFileSync(shared('status.json'), 'utf8')) as StatusReport;
  const inSync = { state: 'in-sync' };
  expect(Object.fromEntries(devices.map((device) => [device.name, device]))).toMatchObject({
    checked: { ...inSync, options: { checksums: 'on', verifyReads: true } },
    configured: { ...inSync, onPeerLoss: 'wait' },
    core: inSync,
    data: inSync,
    degraded: { legs: [inSync, inSync, { state: 'stale', cause: { code: 'failed-manually' } }] },
    disklog: inSync,
    external: inSync,
    options: {
      ...inSync,
      onPeerLoss: 'wait-for-fence',
      options: {
        checksums: 'off',
        readPolicy: 'round-robin',
        slowLeg: 'eject=20/60',
        legTimeout: ['7'],
      },
      legs: [{ writeMostly: false }, { writeMostly: true }],
    },
    unclean: inSync,
  });
});
