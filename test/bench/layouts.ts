// Provides the storage for the two legs of a subject, in the ways in which people deploy a mirror.
import { randomBytes } from 'node:crypto';
import { truncateSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { getPeerAddress } from '../support/process/peers.ts';
import { runProgram } from '../support/process/run.ts';
import { PAIR_HOSTS, type Pair } from './servers.ts';

/** `disks` and `filesystems` use loop devices, which require root. */
export type Layout = 'disks' | 'filesystems' | 'pair';

/** Registers a step of the cleanup. The steps run in reverse order. */
type Defer = (cleanup: () => unknown) => void;

let lastPort = 10810;

export function createSparseFile(path: string, sizeBytes: number): void {
  writeFileSync(path, '');
  truncateSync(path, sizeBytes);
}

/** Returns a new loop device with room for a leg and its metadata. Like a disk, it has no page cache below it. */
export function createDisk(path: string, legBytes: number, defer: Defer): string {
  createSparseFile(path, 2 * legBytes + 2 ** 28);
  const disk = runProgram('losetup', '--find', '--show', '--direct-io=on', path).trim();
  defer(() => runProgram('losetup', '--detach', disk));
  return disk;
}

/** Mounts a new ext4 filesystem, which has no background initialization left to do. */
export function mountFilesystem(dir: string, legBytes: number, defer: Defer): void {
  const disk = createDisk(`${dir}.disk`, legBytes, defer);
  runProgram('mkfs.ext4', '-q', '-b4096', '-Elazy_itable_init=0,lazy_journal_init=0', disk);
  runProgram('mount', disk, dir);
  defer(() => runProgram('umount', '--lazy', dir));
}

/** Writes the key for qemu, and the key and the config file of each dmiod host, below `dir`. */
export function configurePair(dir: string): Pair {
  const [host, key] = [getPeerAddress('a'), randomBytes(32).toString('hex')];
  lastPort += 2;
  writeFileSync(join(dir, 'keys.psk'), `qemu:${key}\n`, { mode: 0o600 });
  writeFileSync(join(dir, 'peers.key'), `${key}\n`, { mode: 0o600 });
  const hosts = `hosts = { near = "${host}:${lastPort - 1}", far = "${host}:${lastPort}" }`;
  for (const name of PAIR_HOSTS)
    writeFileSync(
      join(dir, `${name}.toml`),
      `[peers]\n${hosts}\nkey-file = "peers.key"\ndirectory = "${name}"\n`,
    );
  return { dir, host, port: lastPort };
}
