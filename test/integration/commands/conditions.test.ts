// Tests that a condition appears in every output, survives a restart, and ends with its command.
import { mkdirSync, renameSync, rmSync, writeFileSync } from 'node:fs';

import { jest } from '@jest/globals';

import { call, ControlConnection } from '../../../cli/client/connection.ts';
import { followAlerts } from '../../../cli/monitor/alerts.ts';
import { renderMetricsPage } from '../../../daemon/devices/monitoring/metrics.ts';
import {
  createLinear,
  dmio,
  expectPattern,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  start,
  startMirror,
  status,
  stop,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';

const listCodes = async (): Promise<string[]> =>
  (await status()).conditions.map(({ code }) => code);

async function expectLifecycle(code: string, exitCode = 15): Promise<void> {
  await waitUntil(async () => (await listCodes()).includes(code));
  await restart();
  expect(await listCodes()).toEqual([code]);
  expect((await dmio('status --check')).code).toBe(exitCode);
  expect(renderMetricsPage([await status()], [])).toContain(
    `dmiod_condition{device="data",code="${code}"`,
  );
  const { health } = (await call(path('control.sock'), 'status', {})).devices[0] ?? {};
  expect(await ok('ls')).toContain(` ${health} `);
  expect((await dmio('status --check')).stdout).toBe(`data: ${health}, ${code}\n`);
  expect(renderMetricsPage([await status()], [])).toContain(`health="${health}"} 1`);
  const alerts = followAlerts({ call: (name, args) => call(path('control.sock'), name, args) });
  const text = await ok('status');
  expect(text).not.toContain('HEALTHY');
  const [, command = 'none'] = /^ {4}dmio (.*)$/m.exec(text) ?? [];
  const [alert] = (await alerts.next()).value;
  expect(alert?.message).toContain(command);
  expect(alert?.health).toBe(health);
  expect(alert?.subject).toContain((await status()).conditions[0]?.message.slice(0, 20));
  await ok(...[...command.matchAll(/'([^']*)'|\S+/g)].map(([word, quoted]) => quoted ?? word));
  await waitForSync();
  await restart();
  expect(await listCodes()).toEqual([]);
  await ok('status --check');
}

beforeEach(async () => {
  await startMirror('--checksums', 'on');
  await write(7, 0, 2);
});

describe('a corrupt sector', () => {
  beforeEach(async () => {
    await restart();
    overwrite('a.img', MIB, 'x'.repeat(512));
  });

  it('is reported after a read has repaired it', async () => {
    await waitUntil(async () => {
      await expectPattern(7, 0, 2);
      return (await status()).legs[0]?.healedBlocks === 1;
    });
    await expectLifecycle('leg-repaired');
  });

  it('is reported after a scrub has repaired it', async () => {
    await ok('scrub data');
    await expectLifecycle('leg-repaired');
  });

  it('is not reported again after the repair that the status has asked for', async () => {
    await dmio('scrub data --dry-run');
    await expectLifecycle('legs-differ', 13);
  });

  it('is forgotten when its leg is replaced', async () => {
    await ok('scrub data --repair');
    expect(await listCodes()).toEqual(['leg-repaired']);
    await ok('leg replace data a.img c.img --create');
    await waitUntil(async () => (await listCodes()).length === 0);
  });
});

describe('the advice for a leg that was failed manually', () => {
  const getCommand = async () => (await status()).conditions[0]?.command;
  beforeEach(() => ok('leg fail data b.img'));

  it('is a replacement while the leg is absent, and a re-add once it is back', async () => {
    renameSync('b.img', 'away.img');
    expect(await getCommand()).toBe(`dmio leg replace data ${path('b.img')} NEW`);
    renameSync('away.img', 'b.img');
    expect(await getCommand()).toBe(`dmio leg re-add data ${path('b.img')}`);
  });

  it('is not the re-add that has just been refused', async () => {
    rmSync('b.img');
    mkdirSync('b.img');
    expect((await dmio('leg re-add data b.img')).code).not.toBe(0);
    expect(await getCommand()).toBe(`dmio leg replace data ${path('b.img')} NEW`);
  });
});

it('says what is lost while the current leg is absent, and advises a start once it is back', async () => {
  await ok('leg fail data b.img');
  await write(8, 0, 1);
  await stop();
  renameSync('a.img', 'away.img');
  await start();
  expect((await status()).conditions).toMatchObject([
    { command: null, message: expect.stringMatching(/is lost/) as string },
  ]);
  renameSync('away.img', 'a.img');
  expect((await status()).conditions).toMatchObject([{ command: 'dmio resume data' }]);
  await ok('resume data');
  await expectPattern(8, 0, 1);
});

it.each(['b.img', 'c.img'])(
  'ends with two legs if %s is replaced after the replacement has failed',
  async (old) => {
    await ok('leg fail data b.img');
    await ok('resync data --pause');
    await ok('leg replace data b.img c.img --create');
    await ok('leg fail data c.img');
    await ok(`leg replace data ${old} d.img --create`);
    await ok('resync data');
    await waitUntil(
      async () => (await listCodes()).length === 0 && (await status()).legs.length < 3,
    );
    expect((await status()).legs.map(({ leg }) => leg)).toEqual([path('a.img'), path('d.img')]);
  },
);

it.each([
  ['caf\\xc3\\xa9\\x20db', 'café db'],
  ['my-data', 'my-data'],
])('runs the jobs of the unit instance %s for the device %s', async (instance, name) => {
  await ok('create', name, '--mirror', 'c.img', 'd.img', '--size', '4M');
  const unit = `dmiod-backup@${instance}.service`;
  process.env['DMIO_JOB_UNIT'] = unit;
  try {
    expect(await ok('snapshot create --if-active', instance)).toContain(`${name}@`);
    await ok('backup create --if-active', instance, 'bk');
    await ok('report-failure backup', instance, 'bk', unit, 'killed');
  } finally {
    delete process.env['DMIO_JOB_UNIT'];
  }
  expect((await status(name)).transfers).toMatchObject([
    {
      dataTimeMs: expect.any(Number) as unknown,
      error: expect.stringContaining('killed') as unknown,
    },
  ]);
});

it('alerts once for each scheduled job whose name no device has', async () => {
  const alerts = followAlerts({ call: (name, args) => call(path('control.sock'), name, args) });
  await ok('snapshot create data');
  const source = `nbd+unix:///data?socket=${path('nbd.sock')}`;
  const jobs = ['snapshot create dtaa', 'backup dtaa bk', `replicate ${source} dtaa`];
  for (const job of [...jobs, ...jobs]) await expectRefused(4, 'dtaa', `${job} --if-active`);
  await expectRefused(4, 'manual', 'backup manual bk');
  await ok('report-failure snapshot killed hourly unit signal');
  const { events } = await call(path('control.sock'), 'events', {});
  expect(events.filter(({ device }) => device !== 'data')).toMatchObject([
    { device: 'dtaa', kind: 'job-without-device', details: { job: 'snapshot' } },
    { device: 'dtaa', kind: 'job-without-device', details: { job: 'backup' } },
    { device: 'dtaa', kind: 'job-without-device', details: { job: 'replication' } },
    { device: 'killed', kind: 'job-without-device' },
  ]);
  const next = alerts.next();
  await dmio('backup other bk --if-active');
  expect((await next).value).toContainEqual(
    expect.objectContaining({ kind: 'job-without-device', health: 'ATTENTION' }),
  );
});

it('advises the unit of a job, whose checks a bare command would bypass', async () => {
  writeFileSync('bk', '');
  process.env['DMIO_JOB_UNIT'] = 'dmiod-backup@data.service';
  await dmio('backup data bk --keep 2').finally(() => delete process.env['DMIO_JOB_UNIT']);
  expect((await status()).conditions).toMatchObject([
    { command: 'systemctl start dmiod-backup@data.service' },
  ]);
});

it('reports the loss of all snapshots', async () => {
  await ok('snapshot create data@gold');
  await stop();
  for (const leg of ['a.img', 'b.img']) overwrite(leg, 0, 'x'.repeat(4096));
  await start();
  await ok('assemble a.img b.img --adopt a.img');
  await waitForSync();
  await expectLifecycle('snapshots-lost');
});

describe('a scheduled snapshot that fails', () => {
  async function failSnapshot(options: string): Promise<void> {
    await ok('suspend data');
    await expectRefused(5, /suspended/, `snapshot create data ${options}`);
    await ok('resume data');
  }

  it('is reported until the printed command has taken the snapshot', async () => {
    await failSnapshot('--label hourly --keep 24 --if-active');
    await expectLifecycle('job-failed');
    expect((await status()).snapshots?.count).toBe(1);
  });

  it('is to be acknowledged if its command line can never work', async () => {
    await expectRefused(2, /--label/, 'snapshot create data --keep 24');
    await expectLifecycle('job-failed');
  });

  it('is reported until a snapshot with the same label succeeds', async () => {
    await failSnapshot('--label daily --keep 7');
    await ok('snapshot create data --label hourly --keep 24');
    expect(await listCodes()).toEqual(['job-failed']);
    await ok('snapshot create data --label daily --keep 7');
    expect(await listCodes()).toEqual([]);
  });

  it('is reported if the incident log cannot be written', async () => {
    rmSync('state/incidents/data.json');
    mkdirSync('state/incidents/data.json/in-the-way', { recursive: true });
    await failSnapshot('--keep 24 --label hourly');
    expect(await listCodes()).toEqual(['job-failed']);
  });

  it('is reported by its unit, unless the command has already given a reason', async () => {
    await failSnapshot('--label hourly --if-active');
    for (const label of ['hourly', 'daily'])
      await ok('report-failure snapshot data', label, 'unit', 'killed');
    expect((await status()).conditions.map(({ message }) => message)).toEqual([
      expect.stringMatching(/hourly.*suspended/),
      expect.stringMatching(/daily.*killed/),
    ]);
  });

  it('differs from a manual snapshot, whose failure the operator has seen', async () => {
    await failSnapshot('--label test');
    expect(await listCodes()).toEqual([]);
  });
});

describe('a nearly full snapshot store on disks', () => {
  it.each([
    ['', 'dmio snapshot remove data@SNAPSHOT'],
    ['--size 8M', 'dmio resize data --snapshot-space SIZE'],
  ])('ends with the suggested command after a create with "%s"', async (size, expected) => {
    await ok('remove data');
    const disks = [await createLinear('d1', 32 * MIB), await createLinear('d2', 32 * MIB)];
    await ok(`create data --assume-clean --snapshot-space 4M ${size} --mirror`, ...disks);
    await write(7, 0, 3);
    await ok('snapshot create data@mon');
    await write(8, 0, 3);
    expect((await status()).conditions).toMatchObject([
      { code: 'snapshot-store-nearly-full', command: expected },
    ]);
    await ok(expected.replace('dmio ', '').replace('SNAPSHOT', 'mon').replace('SIZE', '12M'));
    await waitUntil(async () => (await listCodes()).length === 0);
  });
});

it('shows the age of the newest snapshot, for which a later backup does not stand in', async () => {
  const clock = jest.spyOn(Date, 'now').mockReturnValue(Date.now() - 30 * 86_400_000 - 1000);
  await ok('snapshot create data@old').finally(() => clock.mockRestore());
  await ok('backup data bk');
  expect(await ok('status')).toContain('the newest snapshot is 30 days old');
  expect(renderMetricsPage([await status()], [])).toMatch(/snapshot_age_seconds\S+ 259\d{4}\n/);
});

describe('a job that has never succeeded', () => {
  beforeEach(() => writeFileSync('b k', ''));

  it('is repeated with its options and an absolute path', async () => {
    await dmio("backup --keep=2 data 'b k' --json --compare-every 30d --if-active");
    await dmio("backup data 'b k'");
    expect((await status()).conditions[0]?.command).toBe(
      `dmio backup data '${path('b k')}' --keep=2 --compare-every 30d --if-active`,
    );
    rmSync('b k');
    await expectLifecycle('job-failed');
  });

  it('says what to do with the backups of an earlier mirror', async () => {
    await ok('backup data bk');
    await ok('remove data');
    await ok('create data --mirror c.img d.img --size 16M');
    await waitForSync();
    await expectRefused(5, /another device/, 'backup data bk --keep 2');
    expect((await status()).conditions[0]?.action).toContain(
      `moved the backups out of ${path('bk')}`,
    );
    renameSync('bk', 'old');
    await expectLifecycle('job-failed');
  });

  it('is repeated without its snapshot and without --force, and names a way to end it', async () => {
    const source = `nbd+unix:///far?socket=${path('none')}`;
    await dmio('replicate --force --keep 4', source.replace('far', 'far@mon'), 'data');
    const [condition] = (await status()).conditions;
    expect(condition?.command).toBe(`dmio replicate '${source}' data --keep 4`);
    await ok(/"dmio (.*)"$/.exec(condition?.message ?? '')?.[1] ?? '');
    expect(await listCodes()).toEqual([]);
  });

  it('is reported by its unit if it could not even parse its options', async () => {
    await ok('report-failure backup data bk/ dmiod-backup@data.service exit-code');
    expect((await status()).conditions).toMatchObject([
      { code: 'job-failed', command: 'systemctl start dmiod-backup@data.service' },
    ]);
    await ok('backup data bk --keep 2');
    expect(await listCodes()).toEqual([]);
  });

  it('needs no option if a timer has started it', async () => {
    process.env['TRIGGER_UNIT'] = 'nightly.timer';
    await dmio("backup data 'b k'").finally(() => delete process.env['TRIGGER_UNIT']);
    rmSync('b k');
    await expectLifecycle('job-failed');
  });

  it('differs from a mistyped manual command', async () => {
    await expectRefused(1, /not a directory/, "backup data 'b k'");
    expect(await listCodes()).toEqual([]);
  });
});

it('reports a failed backup', async () => {
  await ok('backup data bk');
  rmSync('bk', { recursive: true });
  writeFileSync('bk', '');
  await dmio('backup data bk');
  rmSync('bk');
  await expectLifecycle('job-failed');
});

it('reports a backup whose process has ended without a result', async () => {
  const connection = new ControlConnection(path('control.sock'));
  const outcome = { code: 'started' } as const;
  await connection.call('transfer-report', {
    name: 'data',
    kind: 'backup',
    peer: path('bk'),
    outcome,
  });
  await ok('report-failure backup data bk unit busy');
  expect(await listCodes()).toEqual([]);
  connection.close();
  await expectLifecycle('job-failed');
});

it('does not advise repeating a failed backup while it is running again', async () => {
  await ok('report-failure backup data bk unit killed');
  const connection = new ControlConnection(path('control.sock'));
  const outcome = { code: 'started' } as const;
  await connection.call('transfer-report', {
    name: 'data',
    kind: 'backup',
    peer: path('bk'),
    outcome,
  });
  expect((await status()).conditions).toMatchObject([{ code: 'job-failed', command: null }]);
  connection.close();
});

it.each([{ sizeBytes: 32 * MIB }, { snapshotSpaceBytes: 8 * MIB }])(
  'does not report the legs that a resize to %j is extending',
  async (sizes) => {
    const resize = { isDone: false };
    const result = call(path('control.sock'), 'resize', { name: 'data', ...sizes }).finally(() => {
      resize.isDone = true;
    });
    while (!resize.isDone) {
      const { devices } = await call(path('control.sock'), 'status', {});
      expect(devices[0]?.grownLegs).toBeUndefined();
    }
    await result;
  },
);

it('reports a split brain, which cannot be acknowledged', async () => {
  for (const leg of ['b.img', 'a.img']) {
    await ok('remove data');
    await ok('assemble --degraded', leg);
    await write(8, 0, 1);
  }
  await expectRefused(5, /split brain/, 'leg re-add data b.img');
  await ok('acknowledge data');
  await expectLifecycle('split-brain', 10);
});

it('reports an overdue scrub, and shows the date of the last one', async () => {
  await stop();
  const sinceMs = Date.now() - 46 * 86_400_000;
  writeFileSync('state/incidents/data.json', JSON.stringify({ sinceMs, incidents: [] }), {
    flag: 'r+',
  });
  await start();
  await expectLifecycle('scrub-overdue');
  expect(await ok('status')).toMatch(/last finished on \d{4}-\d\d-\d\d /);
});

it('reports an overdue scrub while a third leg is away, until the other two are scrubbed', async () => {
  await ok('leg add data c.img --create');
  await waitForSync();
  await ok('leg fail data c.img');
  await stop();
  const sinceMs = Date.now() - 46 * 86_400_000;
  writeFileSync('state/incidents/data.json', JSON.stringify({ sinceMs, incidents: [] }));
  await start();
  expect(await listCodes()).toContain('scrub-overdue');
  await ok('scrub data --dry-run');
  expect(await listCodes()).not.toContain('scrub-overdue');
});

it('reports that the incident log is unreadable', async () => {
  await stop();
  writeFileSync('state/incidents/data.json', '{');
  await start();
  await expectLifecycle('incidents-unreadable');
});
