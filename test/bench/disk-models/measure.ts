// `npm run bench -- disk-models` compares dmiod with md and LVM on models of a hard disk and a SATA SSD. The
// measurement itself (main.ts) runs in the guest of the system tests, whose kernel has md and NBD.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ensureRequirements, VM_REQUIREMENTS } from '../../support/requirements.ts';
import { BOOT_TIMEOUT_MS, Guest } from '../../system/vm/support/guest.ts';
import { buildImage } from '../../system/vm/support/image.ts';
import type { DiskResults, DiskTrial, Selection } from '../published/results.ts';

function buildScript({ stacks, workloads }: Selection): string {
  return `
    modprobe -a nbd raid1 loop dm-thin-pool
    mkdir -p /etc/mdadm; echo 'AUTO -all' > /etc/mdadm/mdadm.conf
    # The guest does not have thin_check.
    echo 'global { thin_check_executable = "" } devices { global_filter = ["a|^/dev/md0$|", "r|.|"] }' >> /etc/lvm/lvmlocal.conf
    { echo "Linux $(uname -r)"; dpkg-query -Wf '\${Package} \${Version}\\n' lvm2 mdadm; } > versions
    mount -t tmpfs -o size=4G tmpfs /mnt
    cd /mnt
    node /host/tree/dist/test/bench/disk-models/main.js '${JSON.stringify({ stacks, workloads })}' /host/trials.json`;
}

/**
 * Boots the guest, and returns the results of the selected trials.
 * @throws Error if the guest does not finish.
 */
export async function measureDiskModels(
  selection: Selection,
): Promise<Pick<DiskResults, 'versions' | 'trials'>> {
  const wording = { subject: 'The benchmark needs', retryHint: 'run the benchmark again' };
  if (!ensureRequirements(VM_REQUIREMENTS, wording)) process.exit(1);
  buildImage();
  const guest = new Guest('disk-models', { disks: 0 });
  // The guest has its own process group, so it would outlive this process.
  for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => void guest.destroy());
  try {
    guest.shareTree();
    console.error(`measuring in the guest, whose console is in ${guest.logPath}`);
    const options = { memory: '5G', timeoutMs: 4 * BOOT_TIMEOUT_MS };
    const { code } = await guest.boot(buildScript(selection), options);
    if (code !== 0) throw new Error(`the guest did not finish. See ${guest.logPath}`);
    const read = (name: string): string => readFileSync(join(guest.shareDir, name), 'utf8').trim();
    return {
      versions: read('versions').split('\n'),
      trials: JSON.parse(read('trials.json')) as DiskTrial[],
    };
  } finally {
    await guest.destroy();
  }
}
