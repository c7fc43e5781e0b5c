// Events in which the host is switched off, and its disks are connected to another machine that has no dmiod.
// That machine cannot mount the disks, but can read the data behind their labels. The host must then boot without help.
import { createHash } from 'node:crypto';
import { readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Guest } from '../vm/support/guest.ts';
import { checkFilesystem } from './checks.ts';
import { KERNEL, type Host } from './host.ts';

/** Writes files whose metadata is only in the journal at first, and lists their hashes in /host/synced. */
const WRITE_FILES = `
  cd /srv/data; rm -rf synced; mkdir synced
  head -c 1M /dev/urandom | split -b 40000 - synced/
  sync synced/* synced .; sha256sum synced/* > /host/synced`;
const CHECK_FILES = 'sha256sum --quiet --check /host/synced';

/** Switches the host off with `stop`, reads its in-sync disks elsewhere, and boots the host again. */
export async function readElsewhere(host: Host, stop: () => Promise<void>): Promise<void> {
  const inSync = [1, 2].filter((n) => !host.kernelArgs.has(`guest.pulled${n}`));
  await host.run(WRITE_FILES);
  await stop();

  const before = hashDisks(host);
  // The files are read from a copy, because the mount has to replay the journal after a crash.
  const scripts = inSync.map(
    (n) => `
    disk=/dev/ubd${n === 1 ? 'b' : 'c'}
    fails mount $disk /mnt
    dd if=$disk of=/root/copy bs=1M skip=1 conv=sparse status=none
    mount -o loop /root/copy /mnt; (cd /mnt; ${CHECK_FILES}); umount /mnt`,
  );
  await runElsewhere(host, scripts.join(''));
  if (hashDisks(host) !== before) throw new Error('the other machine has changed a disk');

  await host.powerOn();
  await host.run(`cd /srv/data; ${CHECK_FILES}`);
}

/** Checks the filesystem and the synced files once more, after the resync. */
export async function checkAfterElsewhere(host: Host): Promise<void> {
  await checkFilesystem(host);
  await host.run(`mount /srv/data; cd /srv/data; ${CHECK_FILES}`);
  await host.startDatabase();
}

function hashDisks({ guest }: Host): string {
  const hash = createHash('sha1');
  for (const disk of ['disk0', 'disk1']) hash.update(readFileSync(guest.disk(disk)));
  return hash.digest('hex');
}

/** Runs a script in another guest, which has the host's two disks. */
async function runElsewhere(host: Host, script: string): Promise<void> {
  const other = new Guest('elsewhere', { disks: 2, kernel: KERNEL });
  try {
    // Without its copy-on-write file, the guest starts from the image that lacks dmiod.
    rmSync(other.root);
    for (const disk of ['disk0', 'disk1']) {
      rmSync(other.disk(disk));
      symlinkSync(host.guest.disk(disk), other.disk(disk));
    }
    writeFileSync(join(other.shareDir, 'synced'), host.read('synced'));
    host.log(`elsewhere: ${script}`);
    const { code, console } = await other.boot(`fails command -v dmio${script}`);
    if (code !== 0) throw new Error(`a leg is unusable elsewhere:\n${console.slice(-3000)}`);
  } finally {
    await other.destroy();
  }
}
