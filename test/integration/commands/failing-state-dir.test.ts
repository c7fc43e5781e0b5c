// Tests a daemon whose state directory fails. test/integration/unwritable-state.test.ts uses a real
// filesystem that is full or read-only.
import {
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';

import {
  blockRecordWrites,
  create,
  expectPattern,
  expectRefused,
  legStates,
  ok,
  path,
  start,
  status,
  stop,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

const startAsService = (): Promise<void> => start(undefined, path('run'));

const listCodes = async (): Promise<readonly string[]> =>
  (await status()).conditions.map(({ code }) => code);

beforeEach(async () => {
  mkdirSync('run');
  await startAsService();
  await create();
  await write(1, 0, 1);
});

it('restarts a mirror from the copies if every file of the state directory returns EIO', async () => {
  await stop();
  const files = ['devices/data.json', `sets/${readdirSync('state/sets').join()}`, 'events'];
  for (const file of [...files, 'clients.json', 'connections.json']) {
    rmSync(`state/${file}`, { force: true });
    // Reading the start of this file fails with EIO.
    symlinkSync('/proc/self/mem', `state/${file}`);
  }
  await startAsService();
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
  await expectPattern(1, 0, 1);
});

it('forgets a device whose record has been deleted, although it has a copy', async () => {
  await stop();
  rmSync('state/devices/data.json');
  await startAsService();
  expect(await ok('ls')).toBe('no devices\n');
});

it('writes the record of an idle mirror once that is possible, and becomes healthy', async () => {
  const blocker = await blockRecordWrites('data');
  await ok('leg remove data b.img');
  await waitUntil(async () => (await listCodes()).includes('state-unwritable'));
  rmSync(blocker, { recursive: true });
  await waitUntil(async () => !(await listCodes()).includes('state-unwritable'));
  expect(readFileSync('state/devices/data.json', 'utf8')).not.toContain('b.img');
});

it('writes the record again after its directory has been deleted', async () => {
  rmSync('state/devices', { recursive: true });
  await ok('set data --leg-timeout 20');
  await stop();
  await startAsService();
  expect(await legStates()).toEqual(['a.img in-sync', 'b.img in-sync']);
});

it('leaves a new leg alone if the record cannot list it', async () => {
  await ok('create other --mirror c.img d.img --size 16M --region-size 64K');
  await ok('wait other --in-sync');
  await ok('leg fail other c.img');
  await ok('remove other');
  const before = readFileSync('c.img');
  await blockRecordWrites('data');
  await expectRefused(1, 'cannot write the device record', 'leg add data c.img --force');
  expect(readFileSync('c.img').equals(before)).toBe(true);
});

it.each(['--size 32M', '--snapshot-space 8M'])(
  'leaves the leg files alone if the record cannot follow resize %s',
  async (option) => {
    const { size } = statSync('a.img');
    await blockRecordWrites('data');
    await expectRefused(1, 'cannot write the device record', `resize data ${option}`);
    expect(statSync('a.img').size).toBe(size);
  },
);

describe('acknowledge, while the incident log cannot be written', () => {
  const failSnapshot = () => ok('report-failure snapshot data hourly unit killed');
  const blockLog = () =>
    waitUntil(() => mkdirSync('state/incidents/data.json.tmp', { recursive: true }) !== undefined);

  beforeEach(() => waitUntil(() => existsSync('state/incidents/data.json')));

  it('clears a warning that the file does not have', async () => {
    await blockLog();
    await ok('acknowledge data');
    await failSnapshot();
    await ok('acknowledge data');
    await stop();
    await startAsService();
    expect(await listCodes()).toEqual([]);
  });

  it('is refused for a warning that would return after a reboot', async () => {
    await failSnapshot();
    await blockLog();
    await expectRefused(1, 'cannot write the incident log', 'acknowledge data');
    expect(await listCodes()).toEqual(['job-failed']);
  });
});

describe('a mirror that has started without its state file', () => {
  let blocker = '';

  beforeEach(async () => {
    await stop();
    const file = `state/sets/${readdirSync('state/sets').join()}`;
    rmSync(file);
    blocker = `${file}.tmp`;
    mkdirSync(blocker);
    await startAsService();
  });

  it('needs attention until it has written the file', async () => {
    expect(await listCodes()).toEqual(['state-unwritable']);
    rmSync(blocker, { recursive: true });
    await waitUntil(async () => (await listCodes()).length === 0);
    expect(readdirSync('state/sets')).toHaveLength(1);
  });

  it('does not restart from a leg that has become stale since', async () => {
    const stale = readFileSync('b.img');
    await ok('leg fail data b.img');
    await write(2, 0, 1);
    await stop();
    writeFileSync('b.img', stale);
    renameSync('a.img', 'away.img');
    await startAsService();
    expect((await status()).cause).toMatchObject({ error: { refusal: { code: 'rollback' } } });
  });
});
