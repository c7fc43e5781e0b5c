// Tests the shutdowns in which systemd itself unmounts a filesystem on md, after all services have gone.
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const MOUNT = `
  dmio attach data
  # Each shutdown must have unmounted the filesystem, with the file that was still in the page cache.
  dumpe2fs -h /dev/dmiod/data | fails grep needs_recovery
  mount /dev/dmiod/data /mnt
  cmp /usr/bin/bash /mnt/file
  rm /mnt/file`;

/** Runs a script that ends with `command`, and requires that no I/O fails during the shutdown. */
async function bootAndShutDown(script: string, command: string): Promise<void> {
  const { console } = await guest.boot(`${script}
    cp /usr/bin/bash /mnt/file
    echo SHUTTING DOWN > /dev/console
    ${command}
    sleep infinity`);
  expect(console).toContain('SHUTTING DOWN');
  expect(console).not.toMatch(/Aborting journal|I\/O error|Dead connection/);
}

it('unmounts cleanly in a forced shutdown, and below a loop device', async () => {
  guest = new Guest('shutdown');
  const create = `dmio create data --mirror /dev/ubdb /dev/ubdc; dmio attach data
    mkfs.ext4 -q /dev/dmiod/data; mount /dev/dmiod/data /mnt`;
  await bootAndShutDown(create, 'systemctl poweroff --force');
  const loop = `${MOUNT}
    mkfs.ext4 -q /mnt/image 16M; mount $(losetup --find --show /mnt/image) /srv`;
  await bootAndShutDown(loop, 'systemctl --no-block poweroff');
  const { code } = await guest.boot(`${MOUNT}
    dmio wait data --in-sync; in_sync data
    dmio detach data --unmount
    [ $(head -c 1 /proc/$(systemctl show --value -p MainPID dmiod)/cmdline) = / ]`);
  expect(code).toBe(0);
});
