// The entry point of `npm run bench:guest`, which compares an attached mirror with md and LVM in the
// user-mode-linux guest of test/system/vm, and stores the results for docs/performance.md.
import { readFileSync } from 'node:fs';
import { loadavg } from 'node:os';
import { join } from 'node:path';
import { Command } from 'commander';

import { parseCountOption } from '../../../cli/context.ts';
import { ensureRequirements, VM_REQUIREMENTS } from '../../support/requirements.ts';
import { Guest } from '../../system/vm/support/guest.ts';
import { buildImage, buildPackage, copySparse, LOG_DIR } from '../../system/vm/support/image.ts';
import { parseFioReport } from '../fio.ts';
import { collectMachineInfo } from '../machine.ts';
import { writeGuestResults, type Trial } from './results.ts';
import { buildScript, DISK_BYTES, formatTrialName, STACKS, WORKLOADS } from './script.ts';

const command = new Command('npm run bench:guest --')
  .option('--rounds <COUNT>', 'trials per stack and workload', parseCountOption, 3)
  .parse();
const { rounds } = command.opts<{ rounds: number }>();
if (rounds < 1) command.error('--rounds must be above 0');

/** Reads the files that the guest has written for one round. */
function readRound(dir: string, round: number): readonly Trial[] {
  return WORKLOADS.flatMap((workload) =>
    STACKS.map((stack) => {
      const path = join(dir, formatTrialName(workload, stack, round));
      const { requests, bytes, seconds } = parseFioReport(readFileSync(`${path}.json`, 'utf8'));
      const counters = readFileSync(`${path}.counters`, 'utf8').split(/\s/).map(Number);
      const [bytesBefore = NaN, flushesBefore = NaN, bytesAfter = NaN, flushesAfter = NaN] =
        counters;
      return {
        workload: workload.id,
        stack: stack.id,
        requests,
        bytes,
        seconds,
        diskBytesWritten: bytesAfter - bytesBefore,
        diskFlushes: flushesAfter - flushesBefore,
      };
    }),
  );
}

const wording = { subject: 'The benchmark needs', retryHint: 'run npm run bench:guest again' };
if (!ensureRequirements(VM_REQUIREMENTS, wording)) process.exit(1);
buildImage();
const packagePath = buildPackage();
const log = join(LOG_DIR, 'bench.log');
const guest = new Guest('bench', { disks: 2 * STACKS.length, legBytes: DISK_BYTES });
// The guest has its own process group, so it would outlive this process.
for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => void guest.destroy());
try {
  const { commit } = collectMachineInfo(guest.shareDir);
  copySparse(packagePath, join(guest.shareDir, 'dmiod.deb'));
  console.log(`measuring in the guest, whose console is in ${log}`);
  const { code } = await guest.boot(buildScript(rounds), { memory: '1G' });
  if (code === 0) {
    writeGuestResults({
      date: new Date().toISOString(),
      commit,
      versions: readFileSync(join(guest.shareDir, 'versions'), 'utf8').trim().split('\n'),
      loadAverage: loadavg()[1] ?? NaN,
      trials: Array.from({ length: rounds }, (_, round) => readRound(guest.shareDir, round)).flat(),
    });
    console.log('stored the results. To update the page, run: npm run bench:render');
  } else {
    console.error(`bench: the guest did not finish, so no results were stored. See ${log}`);
    process.exitCode = 1;
  }
} finally {
  await guest.destroy();
}
