// `npm run bench -- disk-models` compares dmiod with md on models of a hard disk and a SATA SSD. The
// measurement itself (main.ts) runs in the guest of the system tests, whose kernel has md and NBD.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import { ensureRequirements, VM_REQUIREMENTS } from '../../support/requirements.ts';
import { BOOT_TIMEOUT_MS, Guest } from '../../system/vm/support/guest.ts';
import { buildImage } from '../../system/vm/support/image.ts';
import { formatMedianRatio, formatRounds, renderTable } from '../format.ts';
import { median } from '../stats.ts';
import { HARD_DISK, SATA_SSD, type DiskKind } from './disk-model.ts';
import { listWorkloads, type Trial } from './workloads.ts';

const STACKS = ['dmiod', 'md'];

function buildScript(rounds: number): string {
  return `
    modprobe -a nbd raid1 loop
    mkdir -p /etc/mdadm; echo 'AUTO -all' > /etc/mdadm/mdadm.conf
    mount -t tmpfs tmpfs /mnt
    cd /mnt
    /host/node /host/tree/dist/test/bench/disk-models/main.js ${rounds} /host/trials.json`;
}

/** Renders the table of one kind of disk. Seeks and flushes are given per request and disk. */
function renderDisk(kind: DiskKind, trials: readonly Trial[]): string {
  const rows = listWorkloads(kind).map(({ title, pattern, requests, blockBytes }) => {
    const byStack = STACKS.map((stack) =>
      trials.filter(
        (one) => one.disk === kind.label && one.workload === title && one.stack === stack,
      ),
    );
    const [unit, amount] = pattern.startsWith('rand')
      ? ['IOPS', requests]
      : ['MB/s', (requests * blockBytes) / 1e6];
    const [dmiod = [], md = []] = byStack.map((rounds) =>
      rounds.map(({ virtualMs }) => (1000 * amount) / virtualMs),
    );
    const formatCounts = (key: 'seeks' | 'flushes'): string =>
      byStack
        .map((rounds) => (median(rounds.map((one) => one[key])) / requests / 2).toFixed(2))
        .join(' : ');
    const rates = [formatRounds(dmiod), formatRounds(md), formatMedianRatio(dmiod, md)];
    return [title, unit, ...rates, formatCounts('seeks'), formatCounts('flushes')];
  });
  return renderTable([kind.label, 'Unit', ...STACKS, 'Ratio', 'Seeks', 'Flushes'], rows, 2);
}

/**
 * Boots the guest, and prints a table for each kind of disk.
 * @throws Error if the guest does not finish.
 */
export async function measureDiskModels(rounds: number): Promise<void> {
  const wording = { subject: 'The benchmark needs', retryHint: 'run the benchmark again' };
  if (!ensureRequirements(VM_REQUIREMENTS, wording)) process.exit(1);
  buildImage();
  const guest = new Guest('disk-models', { disks: 0 });
  // The guest has its own process group, so it would outlive this process.
  for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => void guest.destroy());
  try {
    guest.shareTree();
    console.error(`measuring in the guest, whose console is in ${guest.logPath}`);
    const options = { memory: '2G', timeoutMs: rounds * BOOT_TIMEOUT_MS };
    const { code } = await guest.boot(buildScript(rounds), options);
    if (code !== 0) throw new Error(`the guest did not finish. See ${guest.logPath}`);
    const trials = JSON.parse(readFileSync(join(guest.shareDir, 'trials.json'), 'utf8')) as Trial[];
    for (const kind of [HARD_DISK, SATA_SSD]) console.log(`\n${renderDisk(kind, trials)}`);
  } finally {
    await guest.destroy();
  }
}
