// Events in which the host is switched off, and its disks are mounted in another machine that has no dmiod.
// Even a read-only mount replays the journal. If an in-sync leg is unchanged, the host must boot without help.
// Otherwise it may need the one command that `dmio status` prints.
import { createHash, randomUUID } from 'node:crypto';
import { readFileSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Guest } from '../vm/support/guest.ts';
import { checkFilesystem } from './checks.ts';
import { KERNEL, type Host } from './host.ts';

/** Which disks are mounted, and how. `all` stands for all in-sync disks. */
export const ELSEWHERE_VARIANTS = ['1-ro', '1-rw', '2-ro', '2-rw', 'all-ro', 'all-rw'];

/** Writes files whose metadata is only in the journal at first, and lists their hashes in /host/synced. */
const WRITE_FILES = `
  cd /srv/data; rm -rf synced rescued; mkdir synced
  head -c 1M /dev/urandom | split -b 40000 - synced/
  sync synced/* synced .; sha256sum synced/* > /host/synced`;
const CHECK_FILES = 'sha256sum --quiet --check /host/synced';
const ADOPTION = /dmio assemble .* --adopt .*/g;

/** Switches the host off with `stop`, mounts its disks elsewhere, and boots the host again. */
export async function mountElsewhere(
  host: Host,
  variant: string,
  stop: () => Promise<void>,
): Promise<void> {
  const [which, mode = ''] = variant.split('-');
  const inSync = [1, 2].filter((n) => !host.kernelArgs.has(`guest.pulled${n}`));
  const disks = which === 'all' ? inSync : [Number(which)];
  const mountsAll = inSync.every((n) => disks.includes(n));
  // An operator would use the emergency shell, in which the test cannot run commands.
  if (mountsAll) await host.run(`sed -i '\\|/srv/data|s/defaults/nofail/' /etc/fstab; sync -f /`);
  await host.run(WRITE_FILES);
  await stop();

  const before = inSync.map((n) => hashDisk(host, n));
  const note = randomUUID();
  const scripts = disks.map(
    (n) => `
    mount -o ${mode} /dev/ubd${n === 1 ? 'b' : 'c'} /mnt
    ${inSync.includes(n) ? `(cd /mnt; ${CHECK_FILES})` : ''}
    ${mode === 'rw' ? `echo ${note} > /mnt/rescued` : ''}
    umount /mnt`,
  );
  await runElsewhere(host, scripts.join(''));
  const changed = inSync.filter((n, i) => hashDisk(host, n) !== before[i]);
  host.log(`of the in-sync disks [${inSync.join()}], the mount has changed [${changed.join()}]`);

  await host.powerOn(async () => {
    if (mountsAll) await adoptIfAsked(host, changed.length === inSync.length);
  });
  // What was written elsewhere stays only if no unchanged leg was left.
  const checkNote =
    mountsAll && mode === 'rw' ? `grep -x ${note} rescued` : 'fails test -e rescued';
  await host.run(`cd /srv/data; ${CHECK_FILES}; ${checkNote}`);
}

/** Checks the filesystem and the synced files once more, after the resync. */
export async function checkAfterElsewhere(host: Host): Promise<void> {
  await checkFilesystem(host);
  await host.run(`mount /srv/data; cd /srv/data; ${CHECK_FILES}`);
  await host.startDatabase();
}

function hashDisk({ guest }: Host, n: number): string {
  return createHash('sha1')
    .update(readFileSync(guest.disk(`disk${n - 1}`)))
    .digest('hex');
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

/** Waits until the filesystem is mounted, and runs the command that adopts a leg if the status prints one. */
async function adoptIfAsked(host: Host, wereAllChanged: boolean): Promise<void> {
  await host.run(
    `until mountpoint -q /srv/data || grep -q -e --adopt <(dmio status data); do sleep 1; done`,
  );
  const { output } = await host.attempt('dmio status data');
  const [command, ...others] = new Set(output.match(ADOPTION));
  if (command !== undefined) {
    if (!wereAllChanged) throw new Error(`an in-sync leg is unchanged, but:\n${output}`);
    if (others.length > 0) throw new Error(`the status prints several commands:\n${output}`);
    await host.run(command);
  }
  await host.run(`systemctl start srv-data.mount
    sed -i '\\|/srv/data|s/nofail/defaults/' /etc/fstab; sync -f /; systemctl daemon-reload`);
}
