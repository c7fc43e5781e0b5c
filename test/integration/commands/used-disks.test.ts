// Tests new mirrors on files, exports and disks that have been used before, on the default engine.
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { readFileSync, statSync, writeFileSync } from 'node:fs';

import { ControlConnection } from '../../../cli/client/connection.ts';
import { needs } from '../../support/capabilities.ts';
import {
  MIB,
  createLinear,
  createSparseFile,
  dmio,
  expectIo,
  expectRefused,
  ok,
  overwrite,
  path,
  readLegData,
  start,
  status,
  stop,
} from '../../support/daemon/in-process.ts';
import { createNbdkit, type ServerProcess } from '../../support/process/nbd-servers.ts';
import { runProgram } from '../../support/process/run.ts';
import { pollUntil } from '../../support/util/poll.ts';

const servers: ServerProcess[] = [];
const disks: string[] = [];
beforeEach(() => start());
afterEach(async () => {
  await stop();
  for (const server of servers.splice(0)) await server.kill();
  for (const disk of disks.splice(0)) runProgram('losetup', '--detach', disk);
});

function createUsedFile(name: string, mib = 8): string {
  writeFileSync(name, Buffer.alloc(mib * MIB, name));
  return name;
}

async function exportFile(name: string, ...more: readonly string[]): Promise<string> {
  servers.push(await createNbdkit(path('.'), name, 'file', path(name), ...more).start());
  return `nbd+unix:///?socket=${path(name)}.sock`;
}

/** Checks that `create` needs `--force`, and then leaves zeros in the files `a` and `b`. */
async function expectErased(args: string, offsetBytes = 0): Promise<void> {
  await expectRefused(5, /unidentified data.*--force/, `create data --mirror ${args}`);
  await ok(`create data --mirror ${args} --force`);
  const { state, sizeBytes } = await status();
  const zeros = Buffer.alloc(Number(sizeBytes));
  expect(state).toBe('in-sync');
  for (const file of ['a', 'b'])
    expect(
      readLegData(file, offsetBytes + zeros.length)
        .subarray(offsetBytes)
        .equals(zeros),
    ).toBe(true);
  await expectIo('data', 'write -P 1 4k 4k', 'read -P 0 8k 1M');
  await ok('scrub data --dry-run');
}

describe('used legs', () => {
  it('are zeroed', async () => {
    await expectErased(`${createUsedFile('a')} ${createUsedFile('b')}`);
  });

  it.each(['', ' --snapshot-space 2M'])('expose no old data after "resize 5M%s"', async (more) => {
    const plain = await exportFile(createUsedFile('a'), '--filter=nozero');
    await ok(
      `create data --mirror ${plain} ${createUsedFile('b')} --force --size 2M --snapshot-space 0`,
    );
    await ok(`resize data 5M${more}`);
    await expectIo('data', 'read -P 0 0 5M');
  });

  it('are zeroed on servers with and without WRITE_ZEROES', async () => {
    const plain = await exportFile(createUsedFile('a'), '--filter=nozero');
    await expectErased(`${plain} ${await exportFile(createUsedFile('b'))}`);
  });

  it('need --force for a single byte in a large sparse file, also with --from', async () => {
    for (const name of ['a', 'b']) createSparseFile(name, 4096 * MIB);
    overwrite('b', 3001 * MIB, 'x');
    for (const args of ['a b', 'b a', 'a b --from a'])
      await expectRefused(5, /b contains unidentified data/, `create data --mirror ${args}`);
  });

  it('are not zeroed if the size does not suit them', async () => {
    const uri = await exportFile(
      createUsedFile('a'),
      '--filter=blocksize-policy',
      'blocksize-minimum=4096',
    );
    await expectRefused(1, /multiple/, `create data --mirror ${uri} --force --size 2049s`);
    expect(readFileSync('a').equals(Buffer.alloc(8 * MIB, 'a'))).toBe(true);
  });

  it('no longer belong to their mirror after an interrupted zeroing', async () => {
    await ok(`create old --mirror ${createUsedFile('a', 32)} --from a`);
    await ok('remove old');
    const uri = await exportFile('a', '--filter=delay', 'delay-zero=300ms');
    const connection = new ControlConnection(path('control.sock'));
    const creation = connection.call('create', {
      name: 'data',
      mirror: [uri],
      force: true,
      replacesMirror: true,
    });
    const failure = creation.catch((error: unknown) => error);
    await pollUntil(() => readLegData('a', 1)[0] === 0);
    await stop();
    expect(await failure).toMatchObject({ code: 'io' });
    await start();
    await expectRefused(1, /superblock/, 'assemble a');
    await ok('create data --mirror a --force');
  });
});

describe('the snapshot space of a mirror on an export of 61 MiB', () => {
  it.each([
    ['', 50, 10],
    ['--assume-clean', 50, 10],
    ['--size 30M', 30, 6],
    ['--size 55M', 55, 5],
    ['--size 60M', 60, 0],
    ['--from LEG', 60, 0],
    ['--snapshot-space 0', 60, 0],
    ['--snapshot-space 50%', 39, 21],
  ])('with %s leaves %d MiB beside a store of %d MiB', async (options, sizeMib, storeMib) => {
    const uri = await createLinear('a', 61 * MIB);
    await ok(`create data --mirror ${uri} ${options.replace('LEG', uri)}`);
    const { sizeBytes, snapshots } = await status();
    expect(Math.floor(Number(sizeBytes) / MIB)).toBe(sizeMib);
    expect(snapshots?.storeBytes ?? 0).toBe(storeMib * MIB);
    await ok('remove data');
  });
});

it('takes the snapshot space of resize as a percentage of the new size', async () => {
  await ok('create data --mirror a b --size 8M');
  await ok('resize data 20M --snapshot-space 25%');
  expect((await status()).snapshots?.storeBytes).toBe(5 * MIB);
});

/** Once its input ends, prints whether a writer has closed the disk, which is what udev waits for. */
const WATCH_CLOSE_WRITE = `
import ctypes, select, sys
libc = ctypes.CDLL(None)
fd = libc.inotify_init()
assert libc.inotify_add_watch(fd, sys.argv[1].encode(), 8) > 0
print(flush=True)
sys.stdin.read()
print(len(select.select([fd], [], [], 0)[0]), end='')
`;

describe('used disks', () => {
  needs('loop devices');

  beforeEach(() => {
    for (const name of ['a', 'b'])
      disks.push(runProgram('losetup', '--find', '--show', path(createUsedFile(name, 32))));
  });

  it('are zeroed, and a backup reads only what was written since', async () => {
    await expectErased(disks.join(' '), MIB);
    const { readBytes } = JSON.parse(await ok('backup data backups --json')) as {
      readBytes: number;
    };
    expect(readBytes).toBeLessThanOrEqual(MIB);
  });

  it('are not erased through their backing files', async () => {
    await expectRefused(5, /in use/, 'create data --mirror a b --force');
  });

  it('receive discards, and keep valid checksums', async () => {
    await ok('create data --force --mirror', ...disks);
    const uri = (await status()).uri ?? '';
    const commands = ['-c', 'write -P 1 0 16M', '-c', 'discard 512 15M'];
    await once(spawn('qemu-io', ['-f', 'raw', '-d', 'unmap', ...commands, uri]), 'close');
    for (const file of ['a', 'b']) expect(statSync(file).blocks * 512).toBeLessThan(4 * MIB);
    await expectIo('data', 'read -P 1 0 512', 'read -P 0 512 15M');
    await ok('scrub data --dry-run');
    await ok('snapshot create data@1');
    await ok('replicate', uri, 'copy', '--mirror', 'c', '--snapshot-space', '4M');
    expect(statSync('c').blocks * 512).toBeLessThan(10 * MIB);
  });

  it('are not opened for writing by a refused command', async () => {
    const [disk = ''] = disks;
    runProgram('mkswap', disk);
    await ok('create data --mirror c d --size 1M');
    const watcher = spawn('python3', ['-c', WATCH_CLOSE_WRITE, disk]);
    await once(watcher.stdout, 'data');
    const codes: unknown[] = [];
    for (const command of [
      'create new --mirror',
      'leg add data',
      'leg replace data d',
      'assemble',
      'zero-superblock',
    ])
      codes.push((await dmio(command, disk)).code);
    watcher.stdin.end();
    expect(String(await once(watcher.stdout, 'data'))).toBe('0');
    expect(codes).toEqual([5, 5, 5, 1, 1]);
  });
});
