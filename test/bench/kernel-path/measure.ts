/*
 * `npm run bench -- kernel-path` counts the instructions that one request to a mirror's block device
 * costs the whole machine, including the kernel.
 *
 * QEMU emulates one CPU whose clock advances by a nanosecond with each instruction (`-icount`). The time
 * in which the guest is not idle is thus a count of instructions, which the host's load cannot change.
 * init.sh defines the stacks, and load.c the workloads.
 */
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { runOrThrow } from '../../support/process/run.ts';
import { ensureRequirements } from '../../support/requirements.ts';
import { ROOT } from '../../support/root.ts';
import { LOG_DIR } from '../../system/vm/support/image.ts';
import { isSelected, type KernelPathResults, type Selection } from '../published/results.ts';
import { withRunContext } from '../run-context.ts';

export const KERNEL_STACKS = ['dmiod', 'md', 'lvm'] as const;

/** The titles of the workloads of load.c. */
export const KERNEL_WORKLOADS = {
  read: 'Read 4 KiB',
  'read-32': 'Read 4 KiB, depth 32',
  'read-1m': 'Read 1 MiB',
  write: 'Write 4 KiB',
  'write-32': 'Write 4 KiB, depth 32',
  'write-1m': 'Write 1 MiB',
  commit: 'Write 4 KiB and flush',
};

/** The median of these rounds leaves out the bursts of V8's compiler. */
const ROUNDS = 5;
const TIMEOUT_MS = 3_600_000;
const SOURCE_DIR = join(ROOT, 'test/bench/kernel-path');

const REQUIREMENTS = [
  { command: 'qemu-system-x86_64', debianPackage: 'qemu-system-x86', reason: 'runs the guest' },
  { command: 'mmdebstrap', debianPackage: 'mmdebstrap', reason: "downloads the guest's programs" },
  { command: 'depmod', debianPackage: 'kmod', reason: "indexes the guest's kernel modules" },
  { command: 'cpio', debianPackage: 'cpio', reason: "packs the guest's initrd" },
  { command: 'gcc', debianPackage: 'gcc', reason: 'compiles the load generator' },
];

/** Appends this build and this Node.js to the image's initrd. */
const PACK_SCRIPT = `project=$1 source=$2 image=$3
  mkdir -p root/opt/{dist,node_modules}
  install -D '${process.execPath}' root/usr/bin/node
  cp -r "$project/dist/bin" root/opt/dist/
  cp -rL "$project"/node_modules/{koffi,@koromix} root/opt/node_modules/
  cp "$project"/package.json root/opt/
  gcc -O2 -Wall -static -o root/opt/load "$source/load.c"
  install "$source/init.sh" root/init
  (cat "$image/initrd" && cd root && find . | cpio --quiet -o -H newc) > initrd`;

/** Returns the directory of the guest's kernel and programs, and builds it if build.sh has changed. */
async function buildImage(): Promise<string> {
  const script = join(SOURCE_DIR, 'build.sh');
  const hash = createHash('sha256').update(readFileSync(script)).digest('hex').slice(0, 12);
  const dir = join(ROOT, 'var/kernel-path', hash);
  if (!existsSync(dir)) await runOrThrow('bash', [script, dir]);
  return dir;
}

function buildQemuArgs(image: string, logPath: string, selection: Selection): readonly string[] {
  const stacks = KERNEL_STACKS.filter((id) => isSelected(selection.stacks, id));
  const workloads = Object.keys(KERNEL_WORKLOADS).filter((id) =>
    isSelected(selection.workloads, id),
  );
  const kernelArgs = [
    'console=ttyS0 loglevel=3 panic=-1 mitigations=off nokaslr tsc=reliable cryptomgr.notests',
    `STACKS=${stacks.join()} WORKLOADS=${workloads.join()} ROUNDS=${ROUNDS}`,
  ];
  return [
    ...['qemu-system-x86_64', '-accel', 'tcg', '-icount', 'shift=0,sleep=off', '-m', '2G'],
    // This CPU has no fast string instructions, for which the emulator would count each byte.
    ...['-cpu', 'Nehalem', '-nodefaults', '-display', 'none', '-no-reboot'],
    ...['-serial', `file:${logPath}`, '-kernel', join(image, 'vmlinuz'), '-initrd', 'initrd'],
    ...['-append', kernelArgs.join(' ')],
  ];
}

/**
 * Boots the guest, and returns the results of the selected trials.
 * @throws Error if the guest does not finish.
 */
export async function measureKernelPath(
  selection: Selection,
): Promise<Pick<KernelPathResults, 'versions' | 'daemonMemoryKib' | 'rounds'>> {
  const wording = { subject: 'The benchmark needs', retryHint: 'run the benchmark again' };
  if (!ensureRequirements(REQUIREMENTS, wording)) process.exit(1);
  const image = await buildImage();
  const logPath = join(LOG_DIR, 'kernel-path.log');
  mkdirSync(LOG_DIR, { recursive: true });
  console.error(`measuring in the guest, whose console is in ${logPath}`);
  await withRunContext(undefined, async ({ processes, data }) => {
    const pack = ['bash', '-ec', PACK_SCRIPT, 'pack', ROOT, SOURCE_DIR, image];
    await processes.run(pack, data, TIMEOUT_MS);
    await processes.run(buildQemuArgs(image, logPath, selection), data, TIMEOUT_MS);
  });
  const log = readFileSync(logPath, 'utf8');
  if (!/^FINISHED/m.test(log)) throw new Error(`the guest did not finish. See ${logPath}`);
  const rounds = [...log.matchAll(/^ROUND (\S+) (\S+) (\S+) (\S+)/gm)];
  return {
    versions: readFileSync(join(image, 'versions'), 'utf8').trim().split('\n'),
    daemonMemoryKib: Number(/^MEMORY (\d+)/m.exec(log)?.[1]),
    rounds: rounds.map(([, stack = '', workload = '', instructions, amplification]) => ({
      stack,
      workload,
      instructions: Number(instructions),
      writeAmplification: Number(amplification),
    })),
  };
}
