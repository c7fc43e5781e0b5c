// Drives the device "data" of a real daemon through generations of random writes, zeroing, discards,
// growth, a rollback and kills. After each generation, every follower copies the device, and the
// copy must be identical to it. A follower is a backup directory or a replica.
import { readFileSync } from 'node:fs';

import { call } from '../../../cli/client/connection.ts';
import type { Prng } from '../util/prng.ts';
import type { CommandArgs, CommandName } from '../../../core/control/commands.ts';
import { startDaemon } from '../process/programs.ts';
import { runOrThrow } from '../process/run.ts';
import type { Sandbox } from '../process/sandbox.ts';
import type { TestProcess } from '../process/test-process.ts';

const KIB = 1024;
const MIB = 2 ** 20;

interface Generation {
  /** Counts from 1. */
  readonly number: number;
  /** The snapshot of this generation, which is the newest one and equals the idle device. */
  readonly snapshot: string;
  readonly content: Buffer;
}

export interface Follower {
  /** Copies the generation, and checks the new copy and the earlier ones. */
  update(generation: Generation): Promise<void>;
  /** Starts a `dmio` process that copies slowly, and resolves once the process has written data. */
  startSlowly(): Promise<TestProcess>;
  /** Checks that the earlier copies have survived an interruption. */
  checkIntact(): Promise<void>;
}

/** Returns the content of an export, read by an independent client. */
export async function readExport(sandbox: Sandbox, name: string): Promise<Buffer> {
  await runOrThrow('nbdcopy', [sandbox.exportUri(name), sandbox.path('export.raw')]);
  return readFileSync(sandbox.path('export.raw'));
}

/** Runs qemu-io commands on "data". */
export async function runQemuIo(sandbox: Sandbox, commands: readonly string[]): Promise<void> {
  const args = commands.flatMap((command) => ['-c', command]);
  const options = ['-f', 'raw', '--discard=unmap', '--cache=writeback'];
  await runOrThrow('qemu-io', [...options, ...args, sandbox.exportUri('data')]);
}

function listRandomChanges(prng: Prng, sizeBytes: number): string[] {
  return Array.from({ length: 12 }, () => {
    const length = 512 * (1 + prng.below(prng.below(2) === 0 ? 16 : 512));
    // Every fourth change ends exactly at the end of the device, which can be in a partial block.
    const maxOffset = sizeBytes - length;
    const offset = prng.below(4) === 0 ? maxOffset : 512 * prng.below(maxOffset / 512);
    const write = `write -q -P ${1 + prng.below(255)}`;
    return `${['discard -q', 'write -q -z -u', write, write][prng.below(4)]} ${offset} ${length}`;
  });
}

/**
 * Starts a daemon in the sandbox, creates "data" and runs `count` generations. Every fifth
 * generation interrupts all followers, alternately by killing them and by killing the daemon.
 */
export async function runGenerations(
  sandbox: Sandbox,
  prng: Prng,
  count: number,
  followers: readonly Follower[],
): Promise<void> {
  const control = <C extends CommandName>(command: C, args: CommandArgs<C>) =>
    call(sandbox.path('control.sock'), command, args);
  const name = 'data';
  const takeSnapshot = async (): Promise<string> =>
    (await control('snapshot-create', { name, label: 'test', keep: 4 })).snapshot.name;
  let daemon = await startDaemon(sandbox.dir);
  let sizeBytes = 8 * MIB + 1536;
  const mirror = [sandbox.path('a.img'), sandbox.path('b.img')];
  await control('create', { name, mirror, sizeBytes, snapshotSpaceBytes: 24 * MIB });
  await runQemuIo(sandbox, [`write -q -P 7 0 ${6 * MIB}`]);
  const snapshots: string[] = [];
  for (let number = 1; number <= count; number += 1) {
    if (number % 5 === 1) {
      await runQemuIo(sandbox, [`write -q -P ${number % 256} ${prng.below(4) * MIB} ${MIB}`]);
      await takeSnapshot();
      const running = await Promise.all(followers.map((follower) => follower.startSlowly()));
      if (number % 10 === 1) await Promise.all(running.map((process) => process.stop('SIGKILL')));
      else {
        await daemon.stop('SIGKILL');
        expect(await Promise.all(running.map(({ exited }) => exited))).not.toContain(0);
        daemon = await startDaemon(sandbox.dir);
        await control('wait', { name });
      }
      for (const follower of followers) await follower.checkIntact();
    }
    if (number % 10 === 7) {
      sizeBytes += MIB + prng.below(8) * KIB;
      await control('resize', { name, sizeBytes });
      await control('wait', { name });
    }
    if (number % 15 === 14)
      await control('snapshot-rollback', { name, snapshot: snapshots.at(-3) ?? '' });
    await runQemuIo(sandbox, listRandomChanges(prng, sizeBytes));
    const snapshot = await takeSnapshot();
    snapshots.push(snapshot);
    const content = await readExport(sandbox, `${name}@${snapshot}`);
    for (const follower of followers) await follower.update({ number, snapshot, content });
  }
}
