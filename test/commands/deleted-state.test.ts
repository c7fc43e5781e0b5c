// Tests a running daemon whose state directory another program deletes or replaces.
import {
  cpSync,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  writeFileSync,
} from 'node:fs';

import { StateStore } from '../../daemon/state/store.ts';
import {
  blockRecordWrites,
  create,
  getDaemon,
  ok,
  path,
  start,
  status,
  stop,
  waitUntil,
  write,
} from '../support/daemon/in-process.ts';

const RECORD = 'state/devices/data.json';

const findStateFile = (): string => `state/sets/${readdirSync('state/sets').join()}`;
const waitForFiles = (...files: string[]) =>
  waitUntil(() => files.every((file) => existsSync(file)));
const waitForCodes = (codes: string) =>
  waitUntil(async () => (await status()).conditions.map(({ code }) => code).join() === codes);

it.each(['auto', 'node'])(
  'restores the files of an idle mirror, which then reveal a stale leg (engine: %s)',
  async (engine) => {
    await start(`engine = "${engine}"`);
    await create();
    const stateFile = findStateFile();
    renameSync('state', 'gone');
    await waitForFiles(RECORD, stateFile);
    await write(1, 0, 1);
    const stale = readFileSync('b.img');
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await stop();
    writeFileSync('b.img', stale);
    rmSync('a.img');
    await start();
    expect((await status()).cause).toMatchObject({ error: { refusal: { code: 'rollback' } } });
  },
);

it('replaces a record from an older backup, and locks the restored directory', async () => {
  await start();
  await create();
  cpSync('state/devices', 'backup/devices', {
    recursive: true,
    filter: (file) => !file.endsWith('.tmp'),
  });
  await ok('set data --leg-timeout 20');
  renameSync('state', 'gone');
  cpSync('backup', 'state', { recursive: true });
  await waitUntil(
    () => readFileSync(RECORD, 'utf8').includes('legTimeout') && existsSync('state/lock'),
  );
  expect(() => StateStore.open(path('state'))).toThrow('in use by another daemon');
});

it('needs attention while a deleted record cannot be written', async () => {
  await start();
  await create();
  await blockRecordWrites('data');
  rmSync(RECORD);
  await waitForCodes('record-unwritable');
  expect(existsSync(RECORD)).toBe(false);
});

it('needs attention until a deleted state file has been written again', async () => {
  await start();
  await create();
  const stateFile = findStateFile();
  mkdirSync(`${stateFile}.tmp`);
  rmSync(stateFile);
  await waitForCodes('state-file-unwritable');
  rmSync(`${stateFile}.tmp`, { recursive: true });
  await waitForCodes('');
  expect(existsSync(stateFile)).toBe(true);
});

it('keeps the owner, the outdated mark and the warnings of a device', async () => {
  const getStore = () => getDaemon().manager.context.store;
  const owner = { id: 'a', activation: 'b', number: 7, host: 'other', isReleased: false };
  const mark = { mirrorUuid: 'c', run: 'd', generation: 3, ownerActivation: 'b' };
  await start();
  await create();
  await ok('snapshot report-failure data hourly killed');
  await getStore()?.owners.write('data', owner);
  await getStore()?.outdated.update('data', () => mark);
  renameSync('state', 'gone');
  expect(await getStore()?.outdated.read('data')).toEqual(mark);
  await waitForFiles(
    ...['devices', 'owners', 'outdated', 'incidents'].map((dir) => `state/${dir}/data.json`),
  );
  await stop();
  await start();
  expect(getStore()?.owners.read('data')).toEqual(owner);
  expect(await getStore()?.outdated.read('data')).toEqual(mark);
  expect((await status()).conditions).toMatchObject([{ code: 'snapshot-failed' }]);
});
