// Describes the machine, the programs and dmiod's defaults for the published results.
import { readFileSync } from 'node:fs';

import { formatBytes } from '../../../core/base/units.ts';
import { readServerVersion, type MachineInfo } from '../machine.ts';
import type { RunContext } from '../run-context.ts';
import { DMIOD, PEERS } from './candidates.ts';
import type { Results } from './results.ts';
import { DEVICE, withSubject } from './subject.ts';

/**
 * Returns the environment of a run.
 * @throws Error if a program does not report a version, or if dmiod cannot create a mirror.
 */
export async function describeEnvironment(
  context: RunContext,
  machine: MachineInfo,
): Promise<Results['environment']> {
  const programs = [
    ...PEERS.map(({ label, server }) => [label, server.version] as const),
    ['Node.js', [process.execPath, '--version']] as const,
    ['fio', ['fio', '--version']] as const,
  ];
  const versions: Record<string, string> = {};
  for (const [label, version] of programs) {
    const number = /\d+(?:\.\d+)+/.exec(await readServerVersion(context.processes, { version }));
    if (number === null) throw new Error(`"${version.join(' ')}" did not print a version`);
    versions[label] = number[0];
  }
  return {
    cpu: machine.cpu,
    cpuCount: machine.cpus.length,
    memoryGib: Math.round(machine.memoryMib / 1024),
    isVirtual: /^flags\s*:.* hypervisor\b/m.test(readFileSync('/proc/cpuinfo', 'utf8')),
    kernel: machine.kernel,
    fileSystem: machine.fileSystem.replace(/\s+/, ' on '),
    versions,
    defaults: await readDefaults(context),
  };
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
