// Tests that neither a full store nor a command destroys a snapshot that a person has asked to keep.
import { existsSync } from 'node:fs';

import { call } from '../../cli/client/connection.ts';
import {
  expectIo,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';

const HELD = /held snapshot data@mon[^]*dmio snapshot release data@mon/;
const expectIntact = (snapshot = 'mon') => expectIo(`data@${snapshot}`, 'read -P 7 0 4M');

beforeEach(async () => {
  await startMirror('--checksums', 'on', '--snapshot-space', '2M');
  await write(7, 0, 4);
});

it('fails writes instead of dropping a labeled or a mounted snapshot, and prints a way back', async () => {
  await ok('snapshot create data@labeled --label daily');
  await ok('snapshot create data@mon --label hourly --keep 9');
  const mount = { name: 'data', snapshot: 'mon', isHeld: true, forMount: true };
  await call(path('control.sock'), 'snapshot-hold', mount);
  await ok('snapshot create data@expendable --label hourly --keep 9');
  await restart();
  expect(await runIo('data', 'write -P 8 0 4M')).toEqual([expect.stringMatching(/28$/)]);
  await expectIntact('labeled');
  await expectIntact();
  expect(await ok('events data')).toMatch(
    /writes will fail.* data@mon \([\d.]+ MiB\), data@labeled/,
  );
  // A rollback to this snapshot would bring nothing back.
  await ok('snapshot create data@late');
  const { conditions } = await status();
  expect(conditions[0]).toMatchObject({ code: 'snapshot-store-full', severity: 'critical' });
  for (const step of conditions[0]?.command?.split('; ') ?? []) await ok(step.replace('dmio ', ''));
  await expectIo('data', 'read -P 7 0 4M');
  expect((await status()).conditions).toEqual([]);
});

it('does not overwrite a leg on which a snapshot was held during a split brain', async () => {
  await ok('remove data');
  await ok('assemble b.img --degraded');
  await ok('snapshot create data@mon');
  await ok('snapshot hold data@mon');
  await ok('remove data');
  await ok('assemble a.img --degraded');
  await write(8, 0, 1);
  await expectRefused(5, HELD, 'leg re-add data b.img --force');
});

describe('a hold', () => {
  beforeEach(async () => {
    await ok('snapshot create data@mon');
    await ok('snapshot hold data@mon');
  });

  it('stops the deletion of the legs', async () => {
    await expectRefused(5, HELD, 'remove data --delete-legs --force');
    await expectIntact();
    await ok('snapshot release data@mon');
    await ok('remove data --delete-legs');
    expect(existsSync('a.img')).toBe(false);
  });

  it('stops the commands that name a leg of the stopped mirror', async () => {
    await ok('remove data');
    await expectRefused(5, HELD, 'zero-superblock a.img --force');
    for (const options of ['--force', '--force --from a.img --size 8M'])
      await expectRefused(
        5,
        /belongs to mirror data/,
        `create new --mirror a.img b.img ${options}`,
      );
    await ok('create raw --linear a.img');
    await expectRefused(5, HELD, 'remove raw --delete-legs');
    await ok('remove raw');
    await ok('assemble a.img b.img');
    await expectIntact();
  });

  it('does not keep a former leg of the running mirror from being erased', async () => {
    await ok('remove data');
    await ok('assemble a.img --degraded');
    await ok('leg remove data 1');
    expect(await ok('zero-superblock b.img')).toContain('erased');
  });

  it('stops the adoption of a changed leg while another leg has the snapshot', async () => {
    await ok('remove data');
    overwrite('a.img', 0, 'x'.repeat(4096));
    await expectRefused(5, HELD, 'assemble a.img b.img --adopt a.img');
    await ok('assemble a.img b.img');
    await expectIntact();
  });

  it('keeps the snapshot through an adoption that is the only way to start', async () => {
    await stop();
    for (const leg of ['a.img', 'b.img']) overwrite(leg, 8 * MIB, 'x'.repeat(512));
    await start();
    await ok('assemble a.img b.img --adopt a.img');
    await waitForSync();
    await expectIntact();
  });
});
