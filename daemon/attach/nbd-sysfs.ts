/** What /sys and /proc say about /dev/nbdN: who has connected it, how large it is, who uses it. */
import { existsSync, readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';

import { parseMounts, unescapeOctal } from '../os/mounts.ts';

/** `/dev/nbd7` or `nbd7` -> 7; undefined: it is something else, a partition for instance. */
export function parseNbdIndex(text: string): number | undefined {
  const match = /^(?:\/dev\/)?nbd(0|[1-9]\d{0,4})$/.exec(text);
  return match === null ? undefined : Number(match[1]);
}

export function nbdPath(index: number): string {
  return `/dev/nbd${index}`;
}

/** The machine's files, below a root that a test may plant. */
export class NbdSysfs {
  private readonly root: string;

  constructor(root = '/') {
    this.root = root;
  }

  /** The module is there: loaded, or part of the kernel. */
  get isLoaded(): boolean {
    return existsSync(this.path('sys/module/nbd')) || this.listIndexes().length > 0;
  }

  /** N of every nbd device, ascending. */
  listIndexes(): readonly number[] {
    return tryReadDir(this.path('sys/block'))
      .map(parseNbdIndex)
      .filter((index) => index !== undefined)
      .sort((a, b) => a - b);
  }

  /** Of the process that connected it, long gone as a rule; null: it is not connected. */
  readPid(index: number): number | null {
    const text = tryReadFile(this.path(`sys/block/nbd${index}/pid`));
    return text === undefined ? null : Number(text);
  }

  readSizeBytes(index: number): number {
    return Number(tryReadFile(this.path(`sys/block/nbd${index}/size`)) ?? '0') * 512;
  }

  /** As its export was when it was connected; new connections do not change it. */
  isReadOnly(index: number): boolean {
    return tryReadFile(this.path(`sys/block/nbd${index}/ro`)) === '1';
  }

  /** Where the device or a partition of it is mounted, as this process sees mounts. */
  listMounts(index: number): readonly string[] {
    const { numbers, names } = this.readDeviceIds(index);
    const mounts = parseMounts(tryReadFile(this.path('proc/self/mountinfo')) ?? '');
    const matching = mounts.filter(
      ({ device, source }) => numbers.has(device) || names.has(source),
    );
    return [...new Set(matching.map(({ mountPoint }) => mountPoint))];
  }

  /** Who would lose it: mounts, swap, devices stacked upon it; in words. */
  listUsers(index: number): readonly string[] {
    const users = this.listMounts(index).map((point) => `mounted on ${point}`);
    const { names } = this.readDeviceIds(index);
    for (const line of (tryReadFile(this.path('proc/swaps')) ?? '').split('\n').slice(1)) {
      const [name = ''] = line.split(/\s/);
      if (names.has(unescapeOctal(name))) users.push(`swap on ${name}`);
    }
    for (const part of this.listSysfsDirs(index)) {
      users.push(...tryReadDir(join(part, 'holders')).map((name) => `used by ${name}`));
    }
    return users;
  }

  /** Of one boot of the kernel: what a record says of another is past. */
  get bootId(): string {
    return tryReadFile(this.path('proc/sys/kernel/random/boot_id')) ?? '';
  }

  /** `major:minor` and /dev names of the device and its partitions. */
  private readDeviceIds(index: number): { numbers: Set<string>; names: Set<string> } {
    const numbers = new Set<string>();
    const names = new Set<string>();
    for (const dir of this.listSysfsDirs(index)) {
      const number = tryReadFile(join(dir, 'dev'));
      if (number !== undefined) numbers.add(number);
      names.add(`/dev/${dir.slice(dir.lastIndexOf('/') + 1)}`);
    }
    return { numbers, names };
  }

  private listSysfsDirs(index: number): readonly string[] {
    const name = `nbd${index}`;
    const dir = this.path(`sys/block/${name}`);
    const partitions = tryReadDir(dir).filter((entry) => entry.startsWith(`${name}p`));
    return [dir, ...partitions.map((part) => join(dir, part))];
  }

  private path(path: string): string {
    return join(this.root, path);
  }
}

/** The kernel writes blanks in these files as `\040`. */
function tryReadFile(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8').trim();
  } catch {
    return undefined;
  }
}

function tryReadDir(path: string): readonly string[] {
  try {
    return readdirSync(path);
  } catch {
    return [];
  }
}
