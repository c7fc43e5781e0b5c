// `npm run bench -- guest` compares an attached mirror with md and LVM in the user-mode-linux guest
// of the system tests.
import { readFileSync } from 'node:fs';
import { loadavg } from 'node:os';
import { join } from 'node:path';

import { ensureRequirements, VM_REQUIREMENTS } from '../../support/requirements.ts';
import { BOOT_TIMEOUT_MS, Guest } from '../../system/vm/support/guest.ts';
import { buildImage, buildPackage, copySparse, LOG_DIR } from '../../system/vm/support/image.ts';
import { parseFioReport } from '../fio.ts';
import { describeCommit } from '../environment.ts';
import type { GuestResults, Trial } from './results.ts';
import { buildScript, DISK_BYTES, formatTrialName, listTrials, STACKS } from './script.ts';

/** Reads the files that the guest has written. */
function readTrials(dir: string, rounds: number): Trial[] {
  return listTrials(rounds).map(([workload, stack, round]) => {
    const path = join(dir, formatTrialName(workload, stack, round));
    const { requests, bytes, seconds } = parseFioReport(readFileSync(`${path}.json`, 'utf8'));
    const counters = readFileSync(`${path}.counters`, 'utf8').split(/\s/).map(Number);
    const [bytesBefore = NaN, flushesBefore = NaN, bytesAfter = NaN, flushesAfter = NaN] = counters;
    return {
      workload: workload.id,
      stack: stack.id,
      requests,
      bytes,
      seconds,
      diskBytesWritten: bytesAfter - bytesBefore,
      diskFlushes: flushesAfter - flushesBefore,
    };
  });
}

/**
 * Boots the guest, and returns the results of its trials.
 * @throws Error if the guest does not finish.
 */
export async function measureGuest(rounds: number): Promise<GuestResults> {
  const wording = { subject: 'The benchmark needs', retryHint: 'run the benchmark again' };
  if (!ensureRequirements(VM_REQUIREMENTS, wording)) process.exit(1);
  buildImage();
  const packagePath = buildPackage();
  const log = join(LOG_DIR, 'bench.log');
  const guest = new Guest('bench', { disks: 2 * STACKS.length, legBytes: DISK_BYTES });
  // The guest has its own process group, so it would outlive this process.
  for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => void guest.destroy());
  try {
    const commit = describeCommit();
    copySparse(packagePath, join(guest.shareDir, 'dmiod.deb'));
    console.error(`measuring in the guest, whose console is in ${log}`);
    const { code } = await guest.boot(buildScript(rounds), {
      memory: '1G',
      timeoutMs: rounds * BOOT_TIMEOUT_MS,
    });
    if (code !== 0) throw new Error(`the guest did not finish. See ${log}`);
    return {
      date: new Date().toISOString(),
      commit,
      versions: readFileSync(join(guest.shareDir, 'versions'), 'utf8').trim().split('\n'),
      loadAverage: loadavg()[1] ?? NaN,
      trials: readTrials(guest.shareDir, rounds),
    };
  } finally {
    await guest.destroy();
  }
}
