// Cuts the power of the backup disk at every step of a backup. The disk is an ext4 filesystem on a
// loop device, whose backing file at any time holds what would survive a power cut.
import { createHash } from 'node:crypto';
import { closeSync, fsyncSync, mkdirSync, openSync, readFileSync, writeFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { call } from '../../cli/client/connection.ts';
import { DirectoryHandle } from '../../cli/local/transfer/directory-handle.ts';
import { BackupImage, ImageFiles } from '../../cli/local/transfer/image.ts';
import { changeSystem } from '../model/storage/filesystem.ts';
import { needs } from '../support/capabilities.ts';
import { backUpHere, listImages } from '../support/daemon/backups.ts';
import { readExport, runQemuIo } from '../support/daemon/generations.ts';
import { IS_LONG_RUN } from '../support/long-run.ts';
import { runProgram } from '../support/process/run.ts';
import { startDaemon } from '../support/process/programs.ts';
import { Sandbox } from '../support/process/sandbox.ts';

const sandbox = new Sandbox();
/** The second kind takes twice as long, and runs only in the soak. */
const CUTS: readonly [string, boolean][] = [
  ['loses all that was not synced', false],
  ['keeps the metadata but not the data', true],
];
/** With these options, ext4 makes nothing durable unless the program asks for it. */
const MOUNT_OPTIONS = 'loop,data=writeback,noauto_da_alloc,commit=600';

/** Runs `action` while the filesystem in the file `name` is mounted, and passes a backup directory. */
async function withDisk(name: string, action: (directory: string) => Promise<void>): Promise<void> {
  const [file, mount] = [sandbox.path(name), sandbox.path(`${name}.mount`)];
  mkdirSync(mount);
  const unmount = await changeSystem(
    `mount -o ${MOUNT_OPTIONS} ${file} ${mount}`,
    `umount -l ${mount}`,
  );
  await action(join(mount, 'backups/data')).finally(unmount);
}

/** Calls `onStep` after each change that `action` makes to a backup directory. */
async function observeSteps<T>(onStep: () => void, action: () => Promise<T>): Promise<T> {
  const steps = [
    [DirectoryHandle.prototype, ['createFile', 'rename', 'remove', 'sync']],
    [ImageFiles.prototype, ['resize', 'flush', 'seal']],
  ] as const;
  const undos = steps.flatMap(([prototype, names]) =>
    names.map((name) => {
      const original = Reflect.get(prototype, name) as (...args: unknown[]) => Promise<unknown>;
      Reflect.set(prototype, name, function (this: unknown, ...args: unknown[]) {
        return original.apply(this, args).finally(onStep);
      });
      return () => Reflect.set(prototype, name, original);
    }),
  );
  return action().finally(() => undos.forEach((undo) => undo()));
}

describe('a power cut of the backup disk', () => {
  needs('mounts', 'loop devices');

  it.each(CUTS.slice(0, IS_LONG_RUN ? undefined : 1))(
    'that %s leaves every reported backup intact, and the next one correct',
    async (_, commits) => {
      await startDaemon(sandbox.dir);
      const control = sandbox.path('control.sock');
      const mirror = [sandbox.path('a.img'), sandbox.path('b.img')];
      await call(control, 'create', { name: 'data', mirror, sizeBytes: 2 ** 20 });
      const contents = new Map<string, Buffer>();
      for (const day of [1, 2, 3, 4]) {
        await runQemuIo(sandbox, [`write -q -P ${day} ${day * 32}k 64k`]);
        await call(control, 'snapshot-create', { name: 'data', snapshot: `s${day}` });
        contents.set(`s${day}`, await readExport(sandbox, 'data'));
      }
      const disk = sandbox.path('disk');
      runProgram(
        'mke2fs',
        '-q',
        '-t',
        'ext4',
        '-E',
        'lazy_itable_init=0,lazy_journal_init=0',
        disk,
        '4M',
      );
      /** The distinct states of the disk, each with the newest image that had been reported by then. */
      const cuts = new Map<string, string | undefined>();
      let reported: string | undefined;
      await withDisk('disk', async (directory) => {
        const cut = (): void => {
          if (commits) {
            // Syncing any new file commits the journal, and with it all metadata.
            const fd = openSync(sandbox.path('disk.mount/other'), 'w');
            fsyncSync(fd);
            closeSync(fd);
          }
          const bytes = readFileSync(disk);
          const name = createHash('sha1').update(bytes).digest('hex');
          if (!cuts.has(name)) writeFileSync(sandbox.path(name), bytes);
          cuts.set(name, reported);
        };
        // The first backup creates the directory, and the last one reuses and expires an image.
        for (const snapshot of ['s1', 's2', 's3']) {
          const backUp = () => backUpHere(sandbox, directory, { snapshot, keep: 1 });
          const { image } = await (snapshot === 's3' ? observeSteps(cut, backUp) : backUp());
          reported = basename(image);
          cut();
        }
      });
      expect(cuts.size).toBeGreaterThan(12);
      for (const [name, expected = ''] of cuts) {
        await withDisk(name, async (directory) => {
          // An image may have expired, but only in favor of a newer one.
          expect(basename(listImages(directory).at(-1) ?? '') >= expected).toBe(true);
          const next = await backUpHere(sandbox, directory, { snapshot: 's4' });
          expect(next).toMatchObject({ incremental: true, warnings: [], damage: null });
          for (const path of listImages(directory)) {
            const image = await BackupImage.open(path);
            const corrupt = await image.verify(() => undefined).finally(() => image.close());
            const isEqual = contents.get(image.checkpoint.name)?.equals(readFileSync(path));
            expect({ path, corrupt, isEqual }).toEqual({ path, corrupt: [], isEqual: true });
          }
        });
      }
    },
  );
});
