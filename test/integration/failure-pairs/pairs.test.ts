// Strikes a host with ordered pairs of ordinary failures, and then runs the first command that
// `dmio status` prints, again and again. That must end at HEALTHY with all data that md would have kept.
import type { DeviceStatus } from '../../../core/control/status.ts';
import { needs } from '../../support/capabilities.ts';
import { IS_LONG_RUN } from '../../support/long-run.ts';
import type { FaultyDisk } from '../../support/process/faulty-disk.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { Host, MIB, WRITTEN_MIBS } from './host.ts';

needs('FUSE', 'loop devices', 'mounts');

/** Latent faults are at the start of this MiB, which no later write touches. */
const DAMAGED_MIB = WRITTEN_MIBS - 1;
/** The label takes the first MiB of a disk. */
const DAMAGED_OFFSET = (1 + DAMAGED_MIB) * MIB;
const MAX_COMMANDS = 8;

interface Failure {
  /** What the struck disk loses: everything, the latest writes, or the block at DAMAGED_OFFSET. */
  readonly loses?: 'disk' | 'writes' | 'block';
  strike(host: Host, disk: FaultyDisk): void | Promise<void>;
}

async function failDisk(host: Host, disk: FaultyDisk): Promise<void> {
  disk.fail();
  await host.write(0, 1);
}

const FAILURES: Readonly<Record<string, Failure>> = {
  'a dead disk': { loses: 'disk', strike: failDisk },
  'a replacement that dies': {
    loses: 'disk',
    async strike(host, disk) {
      await failDisk(host, disk);
      const replacement = await host.addDisk();
      replacement.fail(3 * MIB);
      await host.run(`dmio leg replace data ${disk.path} ${replacement.path}`);
      await host.waitUntil(({ state }) => state !== 'resyncing');
    },
  },
  'a loose cable': { loses: 'writes', strike: failDisk },
  'a bad sector': { loses: 'block', strike: (_, disk) => disk.damageSector(DAMAGED_OFFSET) },
  'a corrupt block': {
    loses: 'block',
    strike: (_, disk) => disk.overwrite(DAMAGED_OFFSET, Buffer.from(disk.path)),
  },
  'a full store': {
    async strike(host) {
      await host.run('dmio snapshot create data --label hourly --keep 24 --if-active');
      await host.write(0, DAMAGED_MIB);
    },
  },
  'a full backup disk': {
    async strike(host) {
      host.fillBackupDisk();
      await host.write(1, 1);
      await host.run(host.backupJob);
    },
  },
  'a power cut': {
    async strike(host) {
      await host.run(
        `nbdsh -u 'nbd+unix:///data?socket=nbd.sock' -c 'h.pwrite(b"x" * 65536, ${WRITTEN_MIBS * MIB})'`,
      );
      await host.cutPower();
      await host.waitUntil(({ state }) => state !== 'starting');
    },
  },
};

/** Returns what md would lose too, if the failures strike different disks. */
function predictLoss({ loses: first }: Failure, { loses: second }: Failure): Failure['loses'] {
  if (second === 'disk' && (first === 'disk' || first === 'writes')) return first;
  const isBlockLost = [first, second].every((loses) => loses === 'disk' || loses === 'block');
  return isBlockLost ? 'block' : undefined;
}

/** Runs the first printed command until the mirror is HEALTHY, or until no command can help. */
async function followAdvice(host: Host): Promise<void> {
  let previous = '';
  for (let count = 0; count < MAX_COMMANDS; count += 1) {
    const { state, conditions } = await host.waitUntil(
      ({ state, conditions }) =>
        state === 'failed' || conditions.length === 0 || conditions.some(({ command }) => command),
    );
    if (conditions.length === 0) return;
    const { stdout } = await host.run('dmio status');
    const printed = /^ {4}(\S.*)$/m.exec(stdout)?.[1];
    if (printed === undefined) {
      if (state === 'failed') return;
      continue;
    }
    expect(printed).not.toBe(previous);
    previous = printed;
    if (/After\s+you\s+have\s+freed/.test(stdout.split(`    ${printed}`)[0] ?? ''))
      host.freeBackupDisk();
    const disk = printed.endsWith(' NEW') ? (await host.addDisk()).path : '';
    await host.mustRun(printed.replace(/NEW$/, disk));
  }
  throw new Error(`the advice has not ended after ${MAX_COMMANDS} commands`);
}

async function readAll(host: Host, loss: Failure['loses']): Promise<boolean> {
  const reads = host.expected.flatMap((byte, mib) => {
    if (byte === null) return [];
    const skipped = loss === 'block' && mib === DAMAGED_MIB ? 4096 : 0;
    return `read -q -P ${byte} ${mib * MIB + skipped} ${MIB - skipped}`;
  });
  return host.runIo(...reads, `read -q ${DAMAGED_MIB}M 4k`);
}

async function expectRecovery(host: Host, failures: [Failure, Failure], isSameDisk: boolean) {
  const [first, second] = host.disks as [FaultyDisk, FaultyDisk];
  const struck = [first, isSameDisk ? first : second] as const;
  await failures[0].strike(host, struck[0]);
  await failures[1].strike(host, struck[1]);
  // The monthly scrub finds the last fault. An earlier one stays latent until the recovery meets it.
  if (failures[1].loses === 'block') await host.run('dmio scrub --due');
  const dead = struck.filter((_, i) => failures[i]?.loses === 'disk');
  const reconnected = struck.filter((disk) => !dead.includes(disk));
  for (const disk of reconnected) disk.recover();
  const loss = isSameDisk ? undefined : predictLoss(...failures);
  const isFatal = loss === 'disk' || loss === 'writes';
  // The status has promised that dmiod takes back a disk that works again.
  const isBack = ({ state, legs }: DeviceStatus): boolean =>
    state !== 'failed' &&
    legs.every(
      ({ leg, state }) => state !== 'failed' || !reconnected.some(({ path }) => path === leg),
    );
  if (!isFatal) await host.waitUntil(isBack);

  await followAdvice(host);
  if (isFatal) {
    expect((await host.run('dmio status')).stdout).toMatch(/^data is FAILED[^]*is\s+lost/);
    return;
  }
  // Reading finds the faults that are still latent.
  await readAll(host, loss);
  await followAdvice(host);
  expect(await readAll(host, loss)).toBe(true);
  await host.mustRun('dmio status --check');
}

/** CI takes each failure twice as the first and twice as the second. `npm run soak -- long` takes all pairs. */
const CI_SAMPLE_INTERVAL = 4;

const CASES = Object.entries(FAILURES).flatMap(([first, one], i) =>
  Object.entries(FAILURES).flatMap(([second, other], j) => {
    if (!IS_LONG_RUN && (i + j) % CI_SAMPLE_INTERVAL !== 0) return [];
    const pair = { first, second, failures: [one, other] as [Failure, Failure] };
    const hasTwoDisks = one.loses !== undefined && other.loses !== undefined;
    return [
      { ...pair, where: hasTwoDisks ? ' on the other disk' : '', isSameDisk: false },
      ...(hasTwoDisks && IS_LONG_RUN
        ? [{ ...pair, where: ' on the same disk', isSameDisk: true }]
        : []),
    ];
  }),
);

async function withHost(run: (host: Host) => Promise<void>, createOptions?: string) {
  const host = new Host();
  try {
    await host.setUp(IS_LONG_RUN ? 10 : 1, createOptions);
    await run(host);
  } catch (error) {
    if (error instanceof Error) error.stack = `${error.stack}\n${host.transcript.join('\n')}`;
    throw error;
  } finally {
    await host.close();
  }
}

it.each(CASES.map((one) => [`${one.first}, and then ${one.second}${one.where}`, one] as const))(
  'leads to the end of %s',
  (_, { failures, isSameDisk }) => withHost((host) => expectRecovery(host, failures, isSameDisk)),
);

describe('a rebuild from a disk with more damage than the bad block list can take', () => {
  const FIRST_BYTE = 4 * MIB;

  /** Makes `count` sectors unreadable, kills the other disk, and replaces that disk. */
  async function rebuild(host: Host, count: number, strideBytes: number): Promise<void> {
    const [dead, source] = host.disks as [FaultyDisk, FaultyDisk];
    for (let i = 0; i < count; i += 1) source.damageSector(MIB + FIRST_BYTE + i * strideBytes);
    await failDisk(host, dead);
    await host.mustRun(`dmio leg replace data ${dead.path} ${(await host.addDisk()).path}`);
    await host.waitUntil(({ failedResyncs }) => failedResyncs !== undefined);
  }

  /** Kills and replaces the first disk while the resync is paused. Returns the source disk. */
  async function startPausedRebuild(host: Host): Promise<FaultyDisk> {
    const [dead, source] = host.disks as [FaultyDisk, FaultyDisk];
    await failDisk(host, dead);
    await host.mustRun('dmio resync data --pause');
    await host.mustRun(`dmio leg replace data ${dead.path} ${(await host.addDisk()).path}`);
    return source;
  }

  it.each([
    ['a scratch', '', 160, 512, 160 * 512],
    ['a scratch without checksums', '--checksums off', 160, 512, 160 * 512],
    ['scattered sectors', '', 260, 8192, 260 * 4096],
  ])('ends with one command after %s', (_, options, count, strideBytes, lostBytes) =>
    withHost(async (host) => {
      await rebuild(host, count, strideBytes);
      const { conditions } = await host.waitUntil(() => true);
      expect(conditions.find(({ command }) => command)?.command).toBe('dmio zero-bad-blocks data');
      const { stdout } = await host.run('dmio zero-bad-blocks data --json');
      expect(JSON.parse(stdout)).toMatchObject({ zeroedBytes: lostBytes });
      await followAdvice(host);
      await host.mustRun('dmio status --check');
      expect(host.transcript.filter((run) => run.startsWith('$ dmio zero'))).toHaveLength(1);
      const end = FIRST_BYTE + count * strideBytes;
      const reads = [`read -q -P 0 ${FIRST_BYTE} 512`, `read -q -P 1 ${end} ${8 * MIB - end}`];
      expect(await host.runIo(...reads, 'read -q 0 8M')).toBe(true);
    }, options),
  );

  it('ends a wait for the rebuild with an error', () =>
    withHost(async (host) => {
      await rebuild(host, 64, 512);
      const waiting = host.run('dmio wait data --in-sync');
      const state = { hasEnded: false };
      void waiting.finally(() => (state.hasEnded = true));
      // This saves the 30 seconds until the next automatic retry.
      await pollUntil(() => host.startResync().then(() => state.hasEnded), { intervalMs: 200 });
      expect(await waiting).toMatchObject({
        code: 1,
        stderr: expect.stringContaining('cannot finish') as string,
      });
    }));

  it('first advises the re-add of the old disk, which has all the data', () =>
    withHost(async (host) => {
      const [old, source] = host.disks as [FaultyDisk, FaultyDisk];
      for (let i = 0; i < 128; i += 1) source.damageSector(MIB + FIRST_BYTE + i * 512);
      await host.mustRun(`dmio leg fail data ${old.path}`);
      await host.mustRun(`dmio leg replace data ${old.path} ${(await host.addDisk()).path}`);
      await host.waitUntil(({ failedResyncs }) => failedResyncs !== undefined);
      await followAdvice(host);
      expect(host.transcript.join()).not.toContain('$ dmio zero-bad-blocks');
      expect(await readAll(host, undefined)).toBe(true);
    }));

  it('is not confused with an outage that has ended during the rebuild', () =>
    withHost(async (host) => {
      const source = await startPausedRebuild(host);
      source.failReads(400);
      await host.mustRun('dmio resync data');
      const { badBlocks } = await host.waitUntil(
        ({ state, badBlocks }) => state === 'in-sync' || badBlocks.length > 0,
      );
      expect(badBlocks).toEqual([]);
      expect(await readAll(host, undefined)).toBe(true);
    }));

  it('is not confused with a loose cable', () =>
    withHost(async (host) => {
      const source = await startPausedRebuild(host);
      source.fail();
      await host.run('dmio resync data');
      await host.waitUntil(({ state, badBlocks }) => state === 'failed' && badBlocks.length === 0);
      source.recover();
      // This saves the 30 seconds after which a failed mirror tests its legs anyway.
      await host.startResync();
      await host.mustRun('dmio wait data --in-sync');
      await followAdvice(host);
      expect(host.transcript.join()).not.toContain('zero-bad-blocks');
      expect(await readAll(host, undefined)).toBe(true);
    }));
});

it('replaces a disk that has died after it was failed manually', () =>
  withHost(async (host) => {
    const [disk] = host.disks as [FaultyDisk];
    await host.mustRun(`dmio leg fail data ${disk.path}`);
    disk.fail();
    // Like md, dmiod does not touch a failed disk, so only the re-add can find out.
    const { stderr } = await host.run(`dmio leg re-add data ${disk.path}`);
    expect(stderr).toContain('dmio status data');
    await followAdvice(host);
    await host.mustRun('dmio status --check');
  }));
