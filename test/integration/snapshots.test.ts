// Tests the snapshots of a real daemon process under concurrent writes, across SIGKILL, and on a
// full filesystem.
//
// Each write fills one 4 KiB block with a tag, which is higher than all earlier tags. A block has at
// most one write in flight, so the tag in a snapshot must lie between the block's last tag that was
// acknowledged before the snapshot and its last tag that was sent before the snapshot was reported.
import { rmSync, statfsSync, statSync } from 'node:fs';
import { join } from 'node:path';

import { Prng } from '../support/util/prng.ts';
import { COMMAND } from '../../core/nbd/proto.ts';
import { needs } from '../support/capabilities.ts';
import { SEED } from '../support/long-run.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { ConnectionClosedError, RawClient } from '../support/nbd/raw-client.ts';
import { mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runAsync } from '../support/process/run.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { shareDaemon } from '../support/process/shared-daemon.ts';
import { pollUntil } from '../support/util/poll.ts';

const MIB = 2 ** 20;
const BLOCK = 4096;
const QUEUE_DEPTH = 8;
const prng = new Prng(SEED);
const sandbox = new Sandbox();

const connect = (name: string): Promise<RawClient> =>
  RawClient.open({ kind: 'unix', path: sandbox.path('nbd.sock') }, name);

/** Random writes to the first `blocks` blocks of "data", on two connections. */
class Workload {
  readonly sent: Uint32Array;
  readonly acknowledged: Uint32Array;
  writes = 0;
  private lastTag = 0;
  private isRunning = false;
  private readonly busy = new Set<number>();
  private writers: Promise<void>[] = [];

  constructor(blocks: number) {
    this.sent = new Uint32Array(blocks);
    this.acknowledged = new Uint32Array(blocks);
  }

  async start(): Promise<void> {
    this.isRunning = true;
    this.busy.clear();
    this.writers = [await connect('data'), await connect('data')].map((client) => this.run(client));
  }

  /** Waits for the remaining replies, or for the daemon to close the connections. */
  async stop(): Promise<void> {
    this.isRunning = false;
    await Promise.all(this.writers);
  }

  async waitForWrites(count: number): Promise<void> {
    const target = this.writes + count;
    await pollUntil(() => this.writes >= target, { intervalMs: 1 });
  }

  private async run(client: RawClient): Promise<void> {
    try {
      for (let inFlight = 0; this.isRunning || inFlight > 0; inFlight -= 1) {
        for (; this.isRunning && inFlight < QUEUE_DEPTH; inFlight += 1) this.send(client);
        const { error, cookieLow: block } = await client.readReply();
        expect(error).toBe(0);
        this.acknowledged[block] = this.sent[block] ?? 0;
        this.busy.delete(block);
        this.writes += 1;
      }
    } catch (error) {
      if (!(error instanceof ConnectionClosedError)) throw error;
    }
    client.socket.destroy();
  }

  private send(client: RawClient): void {
    let block;
    do block = prng.below(this.sent.length);
    while (this.busy.has(block));
    this.busy.add(block);
    this.lastTag += 1;
    this.sent[block] = this.lastTag;
    const fields = { type: COMMAND.WRITE, cookie: block, offset: block * BLOCK, length: BLOCK };
    client.send(encodeRequest(fields, fill(this.lastTag)));
  }
}

const fill = (tag: number): Buffer => Buffer.from(new Uint32Array(BLOCK / 4).fill(tag).buffer);

/** Returns the tag of each of the first `blocks` blocks of an export, or -1 for a torn block. */
async function readTags(name: string, blocks: number): Promise<number[]> {
  const client = await connect(name);
  client.send(encodeRequest({ type: COMMAND.READ, length: blocks * BLOCK }));
  expect((await client.readReply()).error).toBe(0);
  const image = await client.read(blocks * BLOCK);
  client.send(encodeRequest({ type: COMMAND.DISC }));
  await client.closed;
  return Array.from({ length: blocks }, (_, i) => {
    const tag = image.readUInt32LE(i * BLOCK);
    return image.subarray(i * BLOCK, (i + 1) * BLOCK).equals(fill(tag)) ? tag : -1;
  });
}

/** Returns the blocks whose tags are outside the bounds. */
const findViolations = (tags: number[], min: Uint32Array, max: Uint32Array): number[] =>
  tags.flatMap((tag, i) => (tag >= (min[i] ?? 0) && tag <= (max[i] ?? 0) ? [] : [i]));

const findDifferences = (a: number[], b: number[]): number[] =>
  a.flatMap((tag, i) => (tag === b[i] ? [] : [i]));

/** Returns the blocks that nbdinfo reports as changed in the device since a checkpoint. */
async function mapChangedBlocks(since: string): Promise<Set<number>> {
  const args = [`--map=qemu:dirty-bitmap:${since}`, '--json', sandbox.exportUri('data')];
  const { stdout } = await runAsync(sandbox.dir, 'nbdinfo', ...args);
  const extents = JSON.parse(stdout) as { offset: number; length: number; type: number }[];
  return new Set(extents.flatMap((e) => (e.type === 1 ? listBlocks(e.offset, e.length) : [])));
}

const listBlocks = (offset: number, length: number): number[] =>
  Array.from({ length: length / BLOCK }, (_, i) => offset / BLOCK + i);

/** Writes the byte `value` to the first `mib` MiB of "data". The write must succeed. */
async function fillDevice(value: number, mib: number): Promise<void> {
  const args = ['-f', 'raw', '-c', `write -q -P ${value} 0 ${mib}M`, sandbox.exportUri('data')];
  expect(await runAsync(sandbox.dir, 'qemu-io', ...args)).toMatchObject({ stdout: '', stderr: '' });
}

async function createMirror(sizeBytes: number, storeBytes?: number, dir = sandbox.dir) {
  const mirror = ['a.img', 'b.img'].map((leg) => join(dir, leg));
  const store = storeBytes && { snapshotSpaceBytes: storeBytes, chunkSizeBytes: BLOCK };
  await sandbox.call('create', { name: 'data', mirror, sizeBytes, ...store });
}

it('no pair of 100 group snapshots has a later write without an earlier one', async () => {
  await shareDaemon(sandbox.dir);
  const names = ['first', 'second'];
  for (const name of names) {
    const mirror = [`${name}-a.img`, `${name}-b.img`].map((leg) => sandbox.path(leg));
    await sandbox.call('create', { name, mirror, sizeBytes: MIB, snapshotSpaceBytes: 4 * MIB });
  }
  const clients = await Promise.all(names.map(connect));
  const counter = { value: 0, isRunning: true };
  const writeInTurn = async (): Promise<void> => {
    while (counter.isRunning) {
      for (const client of clients) {
        client.send(encodeRequest({ type: COMMAND.WRITE, length: BLOCK }, fill(counter.value + 1)));
        expect((await client.readReply()).error).toBe(0);
      }
      counter.value += 1;
    }
  };
  const writer = writeInTurn();
  for (let i = 0; i < 100; i += 1) {
    const { value } = counter;
    await pollUntil(() => counter.value > value + 1, { intervalMs: 1 });
    const members = names.map((name) => ({ name, snapshot: `s${i}` }));
    // A snapshot that is in progress delays one device, so that the two eras begin far apart.
    await Promise.all([
      sandbox.call('snapshot-create', { name: prng.pick(names), bookmark: true }),
      sandbox.call('snapshot-create-group', { members }),
    ]);
  }
  counter.isRunning = false;
  await writer;
  for (const client of clients) client.socket.destroy();
  const leads = new Set<number>();
  for (let i = 0; i < 100; i += 1) {
    const tags = await Promise.all(names.map((name) => readTags(`${name}@s${i}`, 1)));
    const [first = 0, second = 0] = tags.flat();
    expect(second).toBeGreaterThan(i);
    leads.add(first - second);
  }
  expect([...leads].filter((lead) => lead !== 0 && lead !== 1)).toEqual([]);
});

it(`each of 100 snapshots contains every write acknowledged before it and none sent after it (seed ${SEED})`, async () => {
  const blocks = 256;
  await shareDaemon(sandbox.dir);
  await createMirror(blocks * BLOCK);
  const workload = new Workload(blocks);
  await workload.start();
  const bounds = [];
  for (let i = 0; i < 100; i += 1) {
    await workload.waitForWrites(10);
    const min = workload.acknowledged.slice();
    await sandbox.call('snapshot-create', { name: 'data', snapshot: `s${i}` });
    bounds.push({ min, max: workload.sent.slice() });
    // The first snapshot has added a small store under the same traffic.
    if (i === 0) await sandbox.call('resize', { name: 'data', snapshotSpaceBytes: 104 * MIB });
  }
  let previous: number[] | null = null;
  for (const [i, { min, max }] of bounds.entries()) {
    const tags = await readTags(`data@s${i}`, blocks);
    expect({ i, wrong: findViolations(tags, min, max) }).toEqual({ i, wrong: [] });
    if (previous !== null) {
      const diff = await sandbox.call('snapshot-diff', {
        name: 'data',
        from: `s${i - 1}`,
        to: `s${i}`,
      });
      const changed = new Set(diff.ranges.flatMap((r) => listBlocks(r.offsetBytes, r.lengthBytes)));
      expect(findDifferences(previous, tags).filter((block) => !changed.has(block))).toEqual([]);
    }
    previous = tags;
    // Soon every block has been copied, and further writes no longer concern any snapshot.
    if (i === 10) await workload.stop();
  }
});

it(`keeps snapshots and misses no changed block across SIGKILL (seed ${SEED})`, async () => {
  const blocks = 4096;
  let daemon = await startDaemon(sandbox.dir);
  // The workload covers the first quarter, so that a map of everything would fail the test.
  await createMirror(4 * blocks * BLOCK, 64 * MIB);
  const workload = new Workload(blocks);
  const images = new Map<string, number[]>();
  for (const name of ['bookmark1', 'snapshot1', 'bookmark2', 'snapshot2']) {
    const bookmark = name.startsWith('bookmark');
    images.set(name, await readTags('data', blocks));
    await sandbox.call('snapshot-create', { name: 'data', snapshot: name, bookmark });
    await workload.start();
    await workload.waitForWrites(50 + prng.below(300));
    await daemon.stop('SIGKILL');
    await workload.stop();
    daemon = await startDaemon(sandbox.dir);
    const now = await readTags('data', blocks);
    expect(findViolations(now, workload.acknowledged, workload.sent)).toEqual([]);
    for (const [since, image] of images) {
      const changed = await mapChangedBlocks(since);
      const missed = findDifferences(image, now).filter((block) => !changed.has(block));
      expect({ name, since, missed }).toEqual({ name, since, missed: [] });
      if (since.startsWith('snapshot'))
        expect(findDifferences(await readTags(`data@${since}`, blocks), image)).toEqual([]);
    }
    if (!bookmark) expect((await mapChangedBlocks(name)).size).toBeLessThan(blocks);
  }
});

it(`starts with the old or the new size after SIGKILL during a growth (seed ${SEED})`, async () => {
  const blocks = 512;
  let daemon = await startDaemon(sandbox.dir);
  let sizeBytes = blocks * BLOCK;
  await createMirror(sizeBytes, 3 * MIB);
  const workload = new Workload(blocks);
  await workload.start();
  await workload.waitForWrites(500);
  await workload.stop();
  const image = await readTags('data', blocks);
  await sandbox.call('snapshot-create', { name: 'data', snapshot: 'mon' });
  // Each round kills the daemon at a later step: the file grows, the mirror grows, the layer grows.
  const hasMirrorGrown = async (regions: number | undefined): Promise<boolean> =>
    (await sandbox.call('status', {})).devices[0]?.regions?.total !== regions;
  for (const step of ['file', 'mirror', 'mirror']) {
    await workload.start();
    await workload.waitForWrites(100);
    const fileBytes = statSync(sandbox.path('a.img')).size;
    const regions = (await sandbox.call('status', {})).devices[0]?.regions?.total;
    const request = { name: 'data', sizeBytes: sizeBytes + 2 * MIB };
    const resized = sandbox.call('resize', request).catch(() => null);
    const hasFileGrown = (): boolean => statSync(sandbox.path('a.img')).size > fileBytes;
    await pollUntil(step === 'file' ? hasFileGrown : () => hasMirrorGrown(regions), {
      intervalMs: 1,
    });
    await daemon.stop('SIGKILL');
    await Promise.all([resized, workload.stop()]);
    daemon = await startDaemon(sandbox.dir);
    await sandbox.call('wait', { name: 'data' });
    expect([sizeBytes, request.sizeBytes]).toContain((await sandbox.queryStatus('data')).sizeBytes);
    ({ sizeBytes } = await sandbox.call('resize', request));
    await sandbox.call('wait', { name: 'data' });
    const now = await readTags('data', sizeBytes / BLOCK);
    expect(findViolations(now, workload.acknowledged, workload.sent)).toEqual([]);
    expect(findDifferences(await readTags('data@mon', blocks), image)).toEqual([]);
  }
  expect(sizeBytes).toBe(8 * MIB);
});

describe('on a small filesystem', () => {
  needs('mounts');

  it('refuses a store that fits only one leg, and changes nothing', async () => {
    const dir = mountSmallTmpfs(sandbox.dir, 24);
    await shareDaemon(sandbox.dir);
    await createMirror(80 * MIB, undefined, dir);
    const { size } = statSync(join(dir, 'a.img'));
    const refused = sandbox.call('snapshot-create', { name: 'data' });
    await expect(refused).rejects.toMatchObject({ code: 'no-space' });
    expect(statSync(join(dir, 'a.img')).size).toBe(size);
    expect(statfsSync(dir).bavail * statfsSync(dir).bsize).toBeGreaterThan(23 * MIB);
    await sandbox.call('resize', { name: 'data', snapshotSpaceBytes: 4 * MIB });
    await sandbox.call('snapshot-create', { name: 'data' });
  });

  it('advises a smaller --snapshot-space only if that option was given', async () => {
    const dir = mountSmallTmpfs(sandbox.dir, 16);
    await shareDaemon(sandbox.dir);
    await createMirror(MIB, 6 * MIB, dir);
    await sandbox.waitForStatus('data', ({ state }) => state === 'in-sync');
    const growOrigin = sandbox.call('resize', { name: 'data', sizeBytes: 64 * MIB });
    await expect(growOrigin).rejects.toThrow(/ENOSPC.*or grow the device by less$/);
    const growStore = sandbox.call('resize', { name: 'data', snapshotSpaceBytes: 64 * MIB });
    await expect(growStore).rejects.toThrow(/ENOSPC.*or use a smaller --snapshot-space$/);
  });

  it('leaves a reserve when the store grows, and reports the snapshot that this costs', async () => {
    const dir = mountSmallTmpfs(sandbox.dir, 32);
    await shareDaemon(sandbox.dir);
    await createMirror(8 * MIB, undefined, dir);
    await fillDevice(1, 8);
    await sandbox.call('snapshot-create', {
      name: 'data',
      snapshot: 'mon',
      label: 'daily',
      keep: 7,
    });
    await fillDevice(2, 8);
    const { snapshots, state } = await sandbox.queryStatus('data');
    expect(snapshots?.storeBytes).toBeGreaterThan(5 * MIB);
    expect([state === 'degraded', snapshots?.dropped]).toEqual([false, ['mon']]);
    expect(statfsSync(dir).bavail * statfsSync(dir).bsize).toBeGreaterThan(3 * MIB);
  });

  it('fails no write if the filesystem has no space for a discarded slot, and reports the loss', async () => {
    const dir = mountSmallTmpfs(sandbox.dir, 16);
    await shareDaemon(sandbox.dir);
    await createMirror(MIB, 1.5 * MIB, dir);
    await fillDevice(1, 1);
    await sandbox.call('snapshot-create', { name: 'data', snapshot: 'mon' });
    await fillDevice(2, 1);
    await sandbox.call('snapshot-remove', { name: 'data', snapshot: 'mon' });
    await sandbox.call('snapshot-create', {
      name: 'data',
      snapshot: 'tue',
      label: 'daily',
      keep: 7,
    });
    await runAsync(dir, 'dd', 'if=/dev/zero', 'of=filler', 'bs=4k');
    await fillDevice(3, 1);
    const { snapshots, legs } = await sandbox.queryStatus('data');
    expect(snapshots?.dropped).toEqual(['tue']);
    // The resync after the failed copy can punch holes that leave space for a write to only one leg.
    // The other leg then has to fail, and returns when there is space again.
    rmSync(join(dir, 'filler'));
    for (const { leg } of legs.filter(({ state }) => state === 'failed'))
      sandbox.reAddLeg('data', leg);
    await sandbox.call('wait', { name: 'data' });
    for (const { leg } of legs)
      expect(sandbox.readLegData(leg, MIB).equals(Buffer.alloc(MIB, 3))).toBe(true);
  });

  it('preserves old data and removes snapshots when the filesystem is full', async () => {
    const dir = mountSmallTmpfs(sandbox.dir, 16);
    await shareDaemon(sandbox.dir);
    await createMirror(MIB, 3 * MIB, dir);
    const workload = new Workload(256);
    await workload.start();
    await pollUntil(() => !workload.acknowledged.includes(0));
    await workload.stop();
    const image = await readTags('data', 256);
    await runAsync(dir, 'dd', 'if=/dev/zero', 'of=filler', 'bs=4k');
    expect(statfsSync(dir).bavail).toBe(0);
    await sandbox.call('snapshot-create', { name: 'data', snapshot: 'mon' });
    await workload.start();
    await workload.waitForWrites(500);
    await workload.stop();
    expect(await readTags('data@mon', 256)).toEqual(image);
    await sandbox.call('snapshot-remove', { name: 'data', snapshot: 'mon' });
    expect(await sandbox.queryStatus('data')).toMatchObject({
      state: 'in-sync',
      snapshots: { count: 0 },
    });
  });
});
