// Describes the machine, the programs and dmiod's defaults for the published results.
import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { availableParallelism, cpus, release, totalmem } from 'node:os';

import { formatBytes } from '../../core/base/units.ts';
import { ROOT } from '../support/root.ts';
import { DMIOD, PEERS } from './candidates.ts';
import type { Results } from './results.ts';
import type { RunContext } from './run-context.ts';
import { DEVICE } from './servers.ts';
import { TIMEOUT_MS, withSubject } from './subject.ts';

/**
 * Returns the environment of a run.
 * @throws Error if a program does not report a version, or if dmiod cannot create a mirror.
 */
export async function describeEnvironment(context: RunContext): Promise<Results['environment']> {
  const run = (argv: readonly string[]) => context.processes.run(argv, ROOT, TIMEOUT_MS);
  const programs = [
    ...PEERS.map(({ label, server }) => [label, server.version] as const),
    ['Node.js', [process.execPath, '--version']] as const,
    ['fio', ['fio', '--version']] as const,
  ];
  const versions: Record<string, string> = {};
  for (const [label, argv] of programs) {
    const number = /\d+(?:\.\d+)+(?:-rc\.\d+)?/.exec(await run(argv));
    if (number === null) throw new Error(`"${argv.join(' ')}" did not print a version`);
    versions[label] = number[0];
  }
  const mount = await run(['findmnt', '-n', '-o', 'FSTYPE,SOURCE', '-T', context.data]);
  return {
    cpu: cpus()[0]?.model ?? 'unknown',
    cpuCount: availableParallelism(),
    memoryGib: Math.round(totalmem() / 2 ** 30),
    isVirtual: /^flags\s*:.* hypervisor\b/m.test(readFileSync('/proc/cpuinfo', 'utf8')),
    kernel: release(),
    fileSystem: mount.trim().replace(/\s+/, ' on '),
    versions,
    defaults: await readDefaults(context),
  };
}

/**
 * Returns the checkout's commit, or "unknown" without Git. Changes to the documentation do not make
 * the commit dirty, because `--publish` itself makes those.
 */
export function describeCommit(): string {
  const git = (...args: readonly string[]): string =>
    execFileSync('git', ['-C', ROOT, ...args], { encoding: 'utf8', stdio: 'pipe' }).trim();
  try {
    const changes = git('status', '--porcelain', '--untracked-files=no', '--', ':!docs', ':!*.md');
    return git('describe', '--always', '--abbrev=12') + (changes === '' ? '' : '-dirty');
  } catch {
    return 'unknown';
  }
}

/** Returns the effective settings of a mirror that was created without options. */
function readDefaults(context: RunContext): Promise<Record<string, string>> {
  return withSubject(context, DMIOD, 2 ** 28, async (subject) => {
    await subject.createMirror();
    await subject.call('snapshot-create', { name: DEVICE });
    const { engine } = await subject.call('version', {});
    const [device] = (await subject.call('status', {})).devices;
    if (!device?.regions || !device.snapshots)
      throw new Error('dmiod did not report the new mirror');
    return {
      engine,
      checksums: device.options.checksums,
      'verified reads': device.options.verifyReads ? 'on' : 'off',
      'region size': formatBytes(device.regions.sizeBytes),
      'chunk size': formatBytes(device.snapshots.chunkBytes),
    };
  });
}
