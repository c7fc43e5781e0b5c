/**
 * Finds the parts of an NVMe drive in sysfs (drivers/nvme/host/core.c and multipath.c).
 *
 * Each namespace is a disk, whose `device` link normally leads to its controller, such as nvme0. A drive that
 * allows several controllers gets native multipath, even if it has only one. The link then leads to the
 * subsystem, which links to the controllers. Each of those has a hidden disk for its path: nvme0c1n2 is
 * the path to nvme0n2 through nvme1.
 *
 * `diskDir` is the directory of a whole disk in sysfs, and must end with the kernel's name for it.
 */
import { basename, join } from 'node:path';
import { tryReadDir, tryReadFile, tryRealpath } from './try-read.ts';

/** Returns the directories of the hidden paths of a namespace, or an empty list for any other disk. */
export function listNvmePaths(diskDir: string): readonly string[] {
  const [, subsystem, namespace] = /^nvme(\d+)n(\d+)$/.exec(basename(diskDir)) ?? [];
  if (subsystem === undefined) return [];
  return listSubsystemControllers(diskDir).map((dir) =>
    join(dir, `nvme${subsystem}c${basename(dir).slice('nvme'.length)}n${namespace}`),
  );
}

/**
 * Returns the name of the controller of a namespace on a local drive, such as `nvme0`. Returns undefined for any
 * other disk, because the namespaces of a storage array need not fail together.
 */
export function findNvmeDrive(diskDir: string): string | undefined {
  const controllers = [tryRealpath(join(diskDir, 'device')), ...listSubsystemControllers(diskDir)];
  const local = controllers.find((dir) => tryReadFile(join(dir, 'transport')) === 'pcie');
  return local === undefined ? undefined : basename(local);
}

function listSubsystemControllers(diskDir: string): readonly string[] {
  const names = tryReadDir(join(diskDir, 'device')).filter((name) => /^nvme\d+$/.test(name));
  return names.toSorted().map((name) => join(diskDir, 'device', name));
}
