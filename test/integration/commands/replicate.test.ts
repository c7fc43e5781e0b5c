// Tests `dmio replicate` between devices of one daemon. test/integration/replication.test.ts uses
// two hosts, TLS and SIGKILL.
import { randomUUID } from 'node:crypto';
import { copyFileSync } from 'node:fs';

import { call, ControlConnection } from '../../../cli/client/connection.ts';
import type { ReplicationReport } from '../../../core/control/transfers.ts';
import {
  create,
  dmio,
  expectIo,
  expectRefused,
  MIB,
  ok,
  overwrite,
  path,
  restart,
  runIo,
  start,
  status,
  waitForSync,
  waitUntil,
  write,
} from '../../support/daemon/in-process.ts';
import {
  hashExport,
  listCheckpoints,
  listSnapshotNames,
  uri,
  waitForProgress,
} from '../../support/daemon/receive.ts';
import { withHostileSource, type Lies } from '../../support/nbd/hostile-source.ts';
import { RawClient } from '../../support/nbd/raw-client.ts';
import { runAsync, runOrThrow } from '../../support/process/run.ts';

const NEW_COPY = 'copy --mirror c.img d.img';
/** Two entries for IDs, one for the part that is done, and one for the rest. */
const PARTLY_DONE = 4;

async function replicate(args = 'copy', source = 'data'): Promise<ReplicationReport> {
  return JSON.parse(await ok(`replicate ${uri(source)} ${args} --json`)) as ReplicationReport;
}

/** Runs a replication that must warn about writes that the replica lacks. */
async function replicateBehind(args = 'copy', source = 'data'): Promise<ReplicationReport> {
  const { code, stdout, stderr } = await dmio(`replicate ${uri(source)} ${args} --json`);
  expect([code, stderr]).toEqual([0, expect.stringMatching(/lacks .* written on the source/)]);
  return JSON.parse(stdout) as ReplicationReport;
}

async function expectSame(copy: string, source: string): Promise<void> {
  expect(await hashExport(copy)).toBe(await hashExport(source));
}

/**
 * Starts a slow run, and makes it fail after some progress by removing the source's snapshot. The run should have
 * 8 MiB to copy, so that it lasts long enough on a busy machine.
 */
async function interrupt(source: string, target: string, flags = '') {
  const running = dmio(`replicate ${uri(source)} ${target} --bandwidth-limit 512K ${flags}`);
  await waitForProgress(target, PARTLY_DONE);
  await ok('snapshot remove --force', source);
  const { code, stderr } = await running;
  expect(code).toBe(1);
  return stderr;
}

beforeEach(async () => {
  await start();
  await create('--snapshot-space', '24M');
  await write(1, 0, 2);
  await ok('snapshot create data@mon');
});

describe('the first run', () => {
  it('creates the replica, and gives its snapshot the ID of the source', async () => {
    await expectRefused(4, '--mirror', 'replicate', uri('data'), 'copy');
    expect(await replicate(NEW_COPY)).toMatchObject({ created: true, readBytes: 2 * MIB });
    await expectSame('copy@mon', 'data@mon');
    expect((await listCheckpoints('copy'))[0]?.id).toBe((await listCheckpoints('data'))[0]?.id);
    expect(await replicate(NEW_COPY)).toMatchObject({ created: false, upToDate: true });
    await expectRefused(5, 'other legs', `replicate ${uri('data')} copy --mirror e.img f.img`);
  });

  it('gives the replica the block size and the safety options of the source', async () => {
    const mirror = [path('e.img'), path('f.img')];
    const options = { verifyReads: false, exclusive: false };
    const args = { name: 'large', mirror, sizeBytes: MIB, blockBytes: 4096, options } as const;
    await call(path('control.sock'), 'create', args);
    await ok('snapshot create large@mon');
    await replicate(NEW_COPY, 'large');
    await restart();
    expect((await status('copy')).options).toMatchObject(options);
    await expectRefused(
      1,
      /4096 bytes, but the data needs 512/,
      'replicate --force',
      uri('data'),
      'copy',
    );
  });

  it('can create a replica with one leg, which later grows with the source', async () => {
    await replicate('copy --mirror c.img');
    await ok('resize data 20M');
    await write(2, 19, 1);
    await ok('snapshot create data@tue');
    await replicate('copy --mirror c.img');
    await expectSame('copy@tue', 'data@tue');
  });

  it('grows a replica further than needed if its store forbids a small step', async () => {
    await ok(`create copy --mirror c.img d.img --size ${16 * MIB - 4096} --snapshot-space 4M`);
    const { code, stderr } = await dmio(`replicate ${uri('data')} copy`);
    expect([code, stderr]).toEqual([0, expect.stringContaining('larger than the source')]);
    await expectIo('copy', 'read -P 1 0 2M', 'read -P 0 2M 14M');
  });

  it('accepts an empty mirror that is too small and has no store', async () => {
    await ok('create copy --mirror c.img d.img --size 4M');
    await replicate();
    await expectSame('copy', 'data@mon');
  });

  it('leaves a device with other data untouched, unless forced', async () => {
    await ok('create copy --mirror c.img d.img --size 20M');
    await expectIo('copy', 'write -P 9 1M 1M', 'write -P 9 19M 1M');
    await expectRefused(5, /another device.*--force/, 'replicate', uri('data'), 'copy');
    expect(await status('copy')).toMatchObject({ snapshots: null, transfers: [] });
    const { stdout, stderr } = await dmio(`replicate ${uri('data')} copy --force --json`);
    expect(stderr).toContain('4 MiB larger');
    await expectIo('copy@mon', 'read -P 1 0 2M', 'read -P 0 2M 18M');
    const { previous } = JSON.parse(stdout) as ReplicationReport;
    await expectIo(`copy@${previous}`, 'read -P 9 1M 1M', 'read -P 9 19M 1M');
  });

  it('refuses to replicate a device onto itself, even if forced', async () => {
    await expectRefused(2, 'the device itself', 'replicate', uri('data'), 'data');
    await expectRefused(2, 'the device itself', 'replicate --force', uri('data@mon'), 'data');
    expect((await status()).transfers).toEqual([]);
  });

  it('starts again if it was interrupted and the source has forgotten its snapshot', async () => {
    await ok('create copy --mirror c.img d.img --size 16M --snapshot-space 4M');
    await write(2, 0, 8);
    await ok('snapshot create data@large');
    await interrupt('data@large', 'copy');
    await ok('snapshot remove data@large --no-bookmark');
    await ok('snapshot remove data@mon --no-bookmark');
    await write(0, 0, 1);
    await ok('snapshot create data@tue');
    await replicate();
    await expectSame('copy', 'data@tue');
  });

  it('explains a source without snapshots, and an invalid URI', async () => {
    await ok('snapshot remove data@mon');
    await expectRefused(4, 'dmio snapshot create data', 'replicate', uri('data'), 'copy');
    await expectRefused(2, 'invalid source', 'replicate host:data copy');
  });
});

describe('a store of 4 MiB', () => {
  const expectUpdate = async (): Promise<void> => {
    await ok('snapshot create data@tue');
    await replicate();
    for (const day of ['mon', 'tue']) await expectSame(`copy@${day}`, `data@${day}`);
  };

  it('takes any amount of new data in empty space', async () => {
    await replicate(`${NEW_COPY} --snapshot-space 4M`);
    await write(2, 4, 12);
    await expectUpdate();
  });

  it('takes changes that are only reported as large, as after a crash of the source', async () => {
    await write(1, 0, 8);
    await ok('snapshot remove data@mon');
    await ok('snapshot create data@mon');
    await replicate(`${NEW_COPY} --snapshot-space 4M`);
    await write(1, 0, 8);
    await write(2, 3, 1);
    await expectUpdate();
    expect((await status('copy')).snapshots?.usedBytes).toBe(MIB);
  });

  it('grows while a leg has failed', async () => {
    await write(1, 0, 8);
    await ok('snapshot create data@full');
    await replicate(`${NEW_COPY} --snapshot-space 4M --snapshot-limit 16M`);
    await waitForSync('copy');
    await ok('leg fail copy d.img');
    await write(2, 0, 8);
    await ok('snapshot create data@tue');
    await replicate();
    await expectSame('copy', 'data@tue');
  });

  it('grows up to its limit for changes that do not fit', async () => {
    await write(1, 0, 8);
    await ok('snapshot remove data@mon');
    await ok('snapshot create data@mon');
    await replicate(`${NEW_COPY} --snapshot-space 4M --snapshot-limit 16M`);
    await write(2, 0, 8);
    await expectUpdate();
  });
});

describe('a hostile source', () => {
  let mondayId = '';
  const attack = (lies: Partial<Lies>, flags = '', query = '') =>
    withHostileSource(
      path('evil.sock'),
      { id: randomUUID(), earlierIds: [mondayId], ...lies },
      (evil) => dmio(`replicate ${evil}${query} copy ${flags}`),
    );

  beforeEach(async () => {
    mondayId = (await replicate(NEW_COPY)).snapshot.id;
  });

  it('cannot change a snapshot by offering its ID again', async () => {
    await write(2, 8, 1);
    await ok('snapshot create data@tue');
    const lies = { id: mondayId, earlierIds: [(await replicate()).snapshot.id] };
    expect((await attack(lies)).code).toBe(0);
    expect((await attack(lies, '--compare --force')).code).toBe(13);
    for (const day of ['mon', 'tue']) await expectSame(`copy@${day}`, `data@${day}`);
    await replicate();
    await expectSame('copy', 'data@tue');
  });

  it('cannot date a snapshot in the future, or before the earlier ones', async () => {
    const startMs = (await listCheckpoints('copy'))[0]?.timeMs ?? Infinity;
    for (const time of ['2001-01-01', '2099-01-01']) {
      const earlierIds = (await listCheckpoints('copy')).map(({ id }) => id);
      expect((await attack({ time, earlierIds })).stderr).toContain('Check the clocks');
      const timeMs = (await listCheckpoints('copy')).at(-1)?.timeMs;
      expect(timeMs).toBeGreaterThanOrEqual(startMs);
      expect(timeMs).toBeLessThanOrEqual(Date.now());
    }
  });

  it('cannot stop the calendar of retention with a clock that was set back', async () => {
    const startMs = Date.now();
    await attack({ time: '2001-01-01' });
    expect((await listCheckpoints('copy')).at(-1)?.timeMs).toBeGreaterThanOrEqual(startMs);
  });

  it('cannot exhaust memory with tiny extents or a long list of exports', async () => {
    expect((await attack({ getExtentBytes: () => 1 })).stderr).toContain('whole sectors');
    const send: Lies['send'] = (socket, reply) => {
      const entry = reply.subarray(0, -20);
      socket.write(Buffer.concat([...new Array<Buffer>(2100).fill(entry), reply.subarray(-20)]));
    };
    const { stderr } = await attack({ fields: ' '.repeat(8000), send }, '', '&timeout=120');
    expect(stderr).toContain('bytes of replies');
    expect(await listSnapshotNames('copy')).toEqual(['mon']);
  });

  it('cannot keep the replica closed by sending slowly', async () => {
    const send: Lies['send'] = (socket, reply, what) => {
      if (what !== 'read') return void socket.write(reply);
      let at = 0;
      const timer = setInterval(() => socket.write(reply.subarray(at, (at += 8))), 50);
      socket.on('close', () => clearInterval(timer));
    };
    const { code, stderr } = await attack({ send }, '', '&timeout=3');
    expect([code, stderr]).toEqual([1, expect.stringContaining('almost no progress')]);
    await expectSame('copy', 'data@mon');
  });
});

describe('a later run', () => {
  beforeEach(() => replicate(`${NEW_COPY} --snapshot-space 12M`));

  it('transfers only the changes, and keeps earlier snapshots', async () => {
    await ok('snapshot create copy@manual');
    for (const [index, day] of ['tue', 'wed'].entries()) {
      await write(2 + index, 1, 1);
      await ok(`snapshot create data@${day}`);
      expect(await replicate('copy --keep 2')).toMatchObject({ incremental: true, readBytes: MIB });
    }
    expect(await listSnapshotNames('copy')).toEqual(['manual', 'tue', 'wed']);
    for (const day of ['tue', 'wed']) await expectSame(`copy@${day}`, `data@${day}`);
  });

  it('transfers zeroed and trimmed ranges without reading them', async () => {
    await ok('snapshot remove data@mon');
    const commands = ['-c', 'write -z -u 0 1M', '-c', 'discard 1M 512k'];
    await runOrThrow('qemu-io', ['-f', 'raw', ...commands, uri('data')]);
    await ok('snapshot create data@tue');
    expect(await replicate()).toMatchObject({ readBytes: 0, zeroedBytes: 1.5 * MIB });
    await expectSame('copy@tue', 'data@tue');
  });

  it('grows the replica with the source', async () => {
    await ok('resize data 32M');
    await write(2, 31, 1);
    await ok('snapshot create data@tue');
    expect(await replicate()).toMatchObject({ incremental: true, sizeBytes: 32 * MIB });
    for (const day of ['mon', 'tue']) await expectSame(`copy@${day}`, `data@${day}`);
  });

  it('follows a rollback, and keeps its own snapshot when the source reuses a name', async () => {
    await write(2, 1, 2);
    await ok('snapshot create data@tue');
    await replicate();
    await ok('snapshot rollback data@mon');
    await ok('snapshot remove data@tue');
    await ok('snapshot create data@tue');
    expect(await replicate()).toMatchObject({ incremental: true, snapshot: { name: 'tue.2' } });
    await expectSame('copy@tue.2', 'data@mon');
    await expectIo('copy@tue', 'read -P 2 1M 2M');
  });

  it('updates two replicas at different rates after the source has removed its snapshots', async () => {
    await replicate('slow --mirror e.img f.img');
    let previous = 'mon';
    for (const index of [2, 3, 4]) {
      await ok(`snapshot remove data@${previous}`);
      await write(index, index, 1);
      previous = `s${index}`;
      await ok(`snapshot create data@${previous}`);
      expect((await replicate()).readBytes).toBe(MIB);
    }
    expect((await replicate('slow')).readBytes).toBe(3 * MIB);
    for (const name of ['copy', 'slow']) await expectSame(name, 'data@s4');
  });

  it('does not go back to an older snapshot unless forced', async () => {
    await write(2, 1, 1);
    await ok('snapshot create data@tue');
    await replicate();
    await ok('snapshot remove data@tue');
    expect(await replicateBehind()).toMatchObject({ upToDate: true, snapshot: { name: 'tue' } });
    await expectRefused(
      5,
      /holds tue, which is newer.*--force/,
      'replicate',
      uri('data@mon'),
      'copy',
    );
    await replicateBehind('copy --force', 'data@mon');
    await expectSame('copy', 'data@mon');
  });

  it('needs --force after the source was assembled from stale legs', async () => {
    await ok('remove data');
    for (const leg of ['a', 'b']) copyFileSync(`${leg}.img`, `${leg}.old`);
    await ok('assemble a.img b.img');
    await write(2, 4, 1);
    await ok('snapshot create data@tue');
    await replicate();
    await ok('remove data --force');
    await ok('assemble a.old b.old --force');
    await write(3, 6, 1);
    await ok('snapshot create data@tue');
    await expectRefused(5, 'source no longer knows tue', 'replicate', uri('data'), 'copy');
    expect(await replicate('copy --force')).toMatchObject({ incremental: true, previous: 'tue' });
    await expectSame('copy', 'data@tue');
  });

  it('refuses another source, and a replica that has clients', async () => {
    await ok('create other --mirror e.img f.img --size 16M --snapshot-space 4M');
    await ok('snapshot create other@mon');
    await expectRefused(5, 'another device', 'replicate', uri('other'), 'copy');
    await ok('snapshot create data@tue');
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'copy');
    await expectRefused(5, 'clients are connected', 'replicate', uri('data'), 'copy');
    client.socket.destroy();
  });

  /** Replicates 14 MiB of data as the snapshot "full", and then overwrites that data on the source. */
  async function overwriteMoreThanFits(): Promise<void> {
    await write(1, 0, 14);
    await ok('snapshot create data@full');
    await replicate();
    await write(2, 0, 14);
  }

  it('warns about writes since the snapshot, so that a switchover loses none', async () => {
    await write(2, 4, 1);
    expect(await replicateBehind()).toMatchObject({ upToDate: true, newerBytes: MIB });
    await ok('snapshot create data@tue');
    await write(3, 4, 2);
    expect(await replicateBehind()).toMatchObject({ upToDate: false, newerBytes: 2 * MIB });
    await ok('snapshot create data@final');
    expect(await replicate()).toMatchObject({ newerBytes: 0 });
    await expectSame('copy', 'data');
  });

  it('warns about an idle writer, and about none once the source is read-only', async () => {
    const client = await RawClient.open({ kind: 'unix', path: path('nbd.sock') }, 'data');
    const { stdout, stderr } = await dmio('replicate', uri('data'), 'copy');
    expect(stderr).toMatch(/still has 1 writer.*dmio clients data/);
    expect(stdout).not.toContain('up to date');
    client.socket.destroy();
    await ok('remove data --force');
    await ok('assemble a.img b.img --read-only');
    expect(await replicate()).toMatchObject({ upToDate: true, newerBytes: 0, sourceWriters: 0 });
  });

  it('does not receive the content that a restore has discarded', async () => {
    const { image } = JSON.parse(await ok('backup data backups --json')) as { image: string };
    await write(9, 0, 1);
    await ok('restore', image, 'data');
    await replicateBehind();
    await expectSame('copy', 'data');
  });

  it('does not pin the snapshot of a backup of the replica', async () => {
    await write(2, 0, 8);
    await ok('snapshot create data@tue');
    const backup = new ControlConnection(path('control.sock'));
    await backup.call('snapshot-create', { name: 'copy', forBackup: true });
    await interrupt('data@tue', 'copy');
    backup.close();
    await waitUntil(async () => (await listSnapshotNames('copy')).length === 1);
    expect(await listSnapshotNames('copy')).toEqual(['mon']);
  });

  it('applies retention by age', async () => {
    for (const day of ['tue', 'wed', 'thu']) {
      await ok(`snapshot create data@${day}`);
      await replicate('copy --keep-monthly 1');
    }
    expect(await listSnapshotNames('copy')).toEqual(['thu']);
  });

  it('refuses changes that do not fit in the store, and names a size that is enough', async () => {
    await overwriteMoreThanFits();
    await ok('snapshot create data@tue');
    const { code, stderr } = await dmio('replicate', uri('data'), 'copy', '--force');
    expect([code, (await status('copy')).snapshots?.pending]).toEqual([1, null]);
    await expectSame('copy', 'data@full');
    await ok(/run: dmio (resize .*)/.exec(stderr)?.[1] ?? '');
    await replicate();
    for (const day of ['full', 'tue']) await expectSame(`copy@${day}`, `data@${day}`);
  });

  it('does without an earlier state if forced after its snapshots were removed', async () => {
    await overwriteMoreThanFits();
    await ok('snapshot create data@tue');
    for (const name of ['mon', 'full']) await ok(`snapshot remove copy@${name}`);
    await expectRefused(1, '--force', 'replicate', uri('data'), 'copy');
    expect(await listSnapshotNames('copy')).toEqual([]);
    await replicate('copy --force');
    await expectSame('copy@tue', 'data@tue');
  });

  it('keeps the earlier snapshot if compared data fills the store, and resumes after a resize', async () => {
    await write(2, 0, 14);
    await ok('create other --mirror e.img f.img --size 16M --snapshot-space 4M');
    await expectIo('other', 'write -P 9 0 14M');
    await ok('snapshot create data@tue');
    await expectRefused(
      1,
      /ENOSPC.*dmio resize.*rollback/,
      'replicate --force',
      uri('data'),
      'other',
    );
    const [previous] = await listSnapshotNames('other');
    await expectIo(`other@${previous}`, 'read -P 9 0 14M');
    await waitForSync('other');
    await ok('resize other --snapshot-space 16M');
    expect(await replicate('other')).toMatchObject({ resumed: true, previous });
    await expectSame('other', 'data@tue');
  });

  it('finds an untracked change with --compare, and repairs only a new snapshot', async () => {
    await waitForSync('copy');
    for (const leg of ['c.img', 'd.img']) overwrite(leg, 8192, 'corrupt');
    const { code, stdout } = await dmio(`replicate ${uri('data')} copy --compare --json`);
    expect(code).toBe(13);
    expect(
      (JSON.parse(stdout.split('\n')[0] ?? '') as ReplicationReport).mismatchedBytes,
    ).toBeGreaterThan(0);
    await ok('snapshot create data@tue');
    expect((await dmio(`replicate ${uri('data')} copy --compare`)).stderr).toContain('repaired');
    await expectSame('copy@tue', 'data@tue');
    expect(await replicate('copy --compare')).toMatchObject({
      mismatchedBytes: 0,
      comparedBytes: 2 * MIB,
    });
  });

  it('reports the age of the received snapshot as the lag, once per source device', async () => {
    await write(2, 4, 1);
    await replicateBehind('copy --max-age 1h', 'data@mon');
    const dataTimeMs = (await listCheckpoints('data'))[0]?.timeMs;
    expect((await status('copy')).transfers).toMatchObject([
      { kind: 'replication', peer: uri('data'), dataTimeMs, maxAgeSeconds: 3600, error: null },
    ]);
    await ok('replicate', uri('data'), 'copy', '--forget');
    expect((await status('copy')).transfers).toEqual([]);
  });

  it('counts the lag from the run if the source has not been written since its snapshot', async () => {
    const startMs = Date.now();
    await replicate();
    expect((await status('copy')).transfers?.[0]?.dataTimeMs).toBeGreaterThanOrEqual(startMs);
    await replicate('third --mirror e.img f.img', 'copy');
    expect((await status('third')).transfers?.[0]?.dataTimeMs).toBeLessThan(startMs);
  });

  it('fails back by copying only what either side has changed', async () => {
    await write(2, 4, 1);
    await expectIo('copy', 'write -P 3 6M 1M');
    await ok('snapshot create copy@back');
    await expectRefused(5, /changed since mon.*--force/, 'replicate', uri('copy'), 'data');
    const report = await replicate('data --force', 'copy');
    expect(report).toMatchObject({ incremental: true, readBytes: MIB, zeroedBytes: MIB });
    await expectSame('data', 'copy@back');
    await expectIo(`data@${report.previous}`, 'read -P 2 4M 1M');
    await write(4, 8, 1);
    await ok('snapshot create data@tue');
    expect(await replicate()).toMatchObject({ readBytes: MIB, previous: null });
    await expectSame('copy', 'data@tue');
  });

  describe('that is interrupted', () => {
    beforeEach(async () => {
      await write(2, 0, 8);
      await ok('snapshot create data@tue');
    });

    it('keeps the earlier snapshot, and resumes even from a later snapshot', async () => {
      expect(await interrupt('data@tue', 'copy')).toContain('rollback copy@mon');
      expect((await status('copy')).transfers[0]?.error).toContain('EIO');
      await restart();
      expect(await runIo('copy', 'read -P 2 0 4k')).toHaveLength(1);
      await expectSame('copy@mon', 'data@mon');
      await write(3, 15, 1);
      await ok('snapshot create data@wed');
      const report = await replicate();
      expect(report.resumed).toBe(true);
      expect(report.readBytes).toBeLessThan(9 * MIB);
      await expectSame('copy', 'data@wed');
    });

    it('refuses another source, without the advice to repeat the command', async () => {
      await interrupt('data@tue', 'copy');
      await ok('create other --mirror e.img f.img --size 16M --snapshot-space 4M');
      await ok('snapshot create other@mon');
      const { code, stderr } = await dmio('replicate', uri('other'), 'copy');
      expect([code, stderr]).toEqual([5, expect.stringContaining('--force')]);
      expect(stderr).not.toContain('repeat the command');
    });

    it('can be rolled back for a failover', async () => {
      await interrupt('data@tue', 'copy');
      const [, command = ''] =
        /^copy is CLOSED[^]*?run:\s+dmio (.*)/.exec(await ok('status copy')) ?? [];
      expect(command).toBe('snapshot rollback copy@mon');
      await ok(command);
      await expectSame('copy', 'data@mon');
      expect(await ok('status copy')).toContain('copy needs ATTENTION');
      await ok('replicate', uri('data'), 'copy', '--forget');
      expect(await ok('status copy')).toContain('copy is HEALTHY');
    });

    it("still overwrites the target's own changes when it resumes", async () => {
      await expectIo('copy', 'write -P 9 12M 1M');
      await interrupt('data@tue', 'copy', '--force');
      await ok('snapshot create data@wed');
      expect((await replicate()).previous).toMatch(/^before-replicate-/);
      await expectSame('copy', 'data@wed');
    });

    it('removes its fragments after the source has restored the common state', async () => {
      const { image } = JSON.parse(await ok('backup data@mon backups --json')) as { image: string };
      await interrupt('data@tue', 'copy');
      // A transfer can have written beyond its saved progress.
      const control = new ControlConnection(path('control.sock'));
      const { socket } = await control.call('incoming-open', { name: 'copy' });
      const incoming = `nbd+unix:///copy@incoming?socket=${socket}`;
      await runOrThrow('qemu-io', ['-f', 'raw', '-c', 'write -P 2 7M 1M', incoming]);
      await control.call('incoming-close', { name: 'copy' });
      control.close();
      await ok('restore', image, 'data');
      await ok('snapshot create data@wed');
      await replicate();
      await expectSame('copy', 'data@wed');
    });

    it('excludes a second run, other control connections and NBD clients', async () => {
      const running = dmio(`replicate ${uri('data')} copy --bandwidth-limit 64K`);
      await waitForProgress('copy', 1);
      expect((await status('copy')).cause).toBeNull();
      await expectRefused(5, 'is running', 'replicate', uri('data'), 'copy');
      await expectRefused(5, /client|connect/, 'remove copy');
      await expect(
        call(path('control.sock'), 'incoming-drop-snapshots', { name: 'copy' }),
      ).rejects.toMatchObject({ code: 'busy' });
      const opened = await runAsync(
        '.',
        'qemu-io',
        '-f',
        'raw',
        '-c',
        'flush',
        uri('copy@incoming'),
      );
      expect([opened.code, opened.stderr]).toEqual([1, expect.stringContaining('denied')]);
      await ok('snapshot rollback copy@mon');
      expect((await running).code).not.toBe(0);
      await expectSame('copy', 'data@mon');
    });
  });
});

it('lists with --dry-run what the next run removes, and changes nothing', async () => {
  expect(await replicate(`${NEW_COPY} --keep 1 --dry-run`)).toMatchObject({ removed: [] });
  await expectRefused(4, /copy/, 'status copy');
  await replicate(NEW_COPY);
  for (const [index, day] of ['tue', 'wed'].entries()) {
    await write(2, index, 1);
    await ok(`snapshot create data@${day}`);
    await replicate();
  }
  expect((await replicate('copy --keep 1 --dry-run')).removed).toEqual([]);
  // The run first takes a snapshot in place of this one, which counts for --keep too.
  await ok('snapshot remove copy@wed');
  await ok('snapshot create data@thu');
  const before = await listCheckpoints('copy');
  expect((await replicate('copy --keep 3 --dry-run')).removed).toEqual(['mon']);
  expect(await listCheckpoints('copy')).toEqual(before);
  expect((await replicate('copy --keep 3')).removed).toEqual(['mon']);
});
