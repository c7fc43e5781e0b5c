// Tests that a state file which cannot be read never counts as absent: the operation that depends on
// the file is refused, and the error names the file.
import { mkdirSync, readdirSync, renameSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';

import { NBD_ERROR } from '../../core/nbd/proto.ts';
import { openConnectionLedger } from '../../daemon/nbd/remote/ledger.ts';
import { readOptionalPem } from '../../daemon/nbd/tls/credentials.ts';
import {
  MIB,
  createSparseFile,
  expectIo,
  expectRefused,
  log,
  ok,
  path,
  runIo,
  start,
  startMirror,
  status,
  stop,
} from '../support/daemon/in-process.ts';

/** Returns the path of the only entry of a directory. */
const findFile = (dir: string): string => path(`${dir}/${readdirSync(dir).join()}`);

describe.each<[string, (file: string) => void]>([
  ['empty', (file) => writeFileSync(file, '')],
  // Opening this link fails with ELOOP, even for root, and `existsSync` returns false.
  ['inaccessible', (file) => symlinkSync(file, file)],
])('a file that is %s', (_, createDamaged) => {
  /** Replaces a file with a damaged one. Returns a function that restores the original. */
  function damage(file: string): () => void {
    renameSync(file, 'original');
    createDamaged(file);
    return () => renameSync('original', file);
  }

  it('keeps an export read-only if it is the owner file', async () => {
    mkdirSync('state/owners', { recursive: true });
    const file = path('state/owners/disk.json');
    createDamaged(file);
    await start();
    createSparseFile('disk.img', 4 * MIB);
    await ok('create disk --linear disk.img');
    expect(await runIo('disk', 'write -P 1 0 4k')).toEqual([`write -P 1 0 4k: ${NBD_ERROR.EPERM}`]);
    await expectRefused(1, file, 'owner disk');
    const leg = `nbd+unix:///disk?socket=${path('nbd.sock')}`;
    await expectRefused(1, file, 'create m --size 1M --mirror a.img', leg);
    rmSync(file);
    await expectIo('disk', 'write -P 1 0 4k');
  });

  it('stops a mirror if it is the state file', async () => {
    await startMirror();
    await stop();
    const file = findFile('state/sets');
    const restore = damage(file);
    await start();
    expect((await status()).reason).toContain(file);
    await expectRefused(1, file, 'assemble a.img b.img');
    restore();
    await ok('resume data');
  });

  it('does not cost a mirror its state file if it is one of two device records', async () => {
    await startMirror();
    await ok('create other --mirror c.img d.img --size 1M');
    await stop();
    damage(path('state/devices/data.json'));
    await start();
    expect(readdirSync('state/sets')).toHaveLength(2);
  });

  it('is reported in the status if it is the transfer log', async () => {
    mkdirSync('state/transfers', { recursive: true });
    const file = path('state/transfers/data.json');
    createDamaged(file);
    await startMirror();
    expect((await status()).transfers[0]?.error).toContain(file);
    await expectRefused(1, file, 'backup data backups --forget');
  });

  it('is refused as the connection ledger', () => {
    createDamaged(path('connections.json'));
    expect(() => openConnectionLedger(path('.'), log)).toThrow(path('connections.json'));
  });
});

it('does not ignore a certificate revocation list that is inaccessible', () => {
  symlinkSync('ca-crl.pem', 'ca-crl.pem');
  expect(() => readOptionalPem(path('ca-crl.pem'))).toThrow(path('ca-crl.pem'));
});
