// Tests that acknowledged writes survive in two cases. In the first, the daemon gets SIGTERM under
// traffic. In the second, a mirror leg fails while the state directory is full, and the daemon then
// gets SIGKILL. Each `TaggedWriter` client records its writes in a `WriteOracle`, which then knows
// the contents that each block may have. test/model covers other crashes.
//
// A leg is one copy of a RAID 1 mirror's data, and a stale leg is one that has missed writes. The
// state directory holds the device record, a JSON file with a device's legs and their states.
import { readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { Prng } from '../support/util/prng.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import { needs } from '../support/capabilities.ts';
import { SEED } from '../support/long-run.ts';
import { createFaultyLeg, mountSmallTmpfs } from '../support/process/faulty-leg.ts';
import { startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { WriteOracle, TaggedWriter } from '../support/nbd/tagged-writer.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { pollUntil } from '../support/util/poll.ts';

const SIZE_MIB = 16;
const prng = new Prng(SEED);
const sandbox = new Sandbox();
let oracle: WriteOracle;

beforeEach(() => {
  oracle = new WriteOracle(SIZE_MIB * 2 ** 20);
});

const path = (name: string): string => sandbox.path(name);

const ok = (...args: readonly string[]): string => sandbox.ok(...args);

/** Creates the 16 MiB mirror "data" with 64 KiB regions. Does not wait for the initial resync. */
function create(legs: readonly string[], ...extraArgs: readonly string[]): void {
  const sizes = ['--size', `${SIZE_MIB}M`, '--region-size', '64K'];
  ok('create', 'data', '--mirror', ...legs, ...sizes, ...extraArgs);
}

const status = (): DeviceStatus => sandbox.getStatus('data');

/** Starts a client that keeps writing to the mirror, and records its writes in `oracle`. */
function startWriter(): Promise<TaggedWriter> {
  return TaggedWriter.start(path('nbd.sock'), 'data', oracle, new Prng(prng.u32()));
}

/** Waits until the daemon has acknowledged at least 15 writes of `writer` in total. */
async function waitForWrites(writer: TaggedWriter): Promise<void> {
  await pollUntil(() => writer.acknowledged >= 15);
}

/**
 * Reads the whole device over NBD, and checks that no acknowledged write is lost. Records the
 * contents in the oracle, so that later reads must return the same data.
 */
function expectAcknowledged(): void {
  rmSync(path('image'), { force: true });
  const result = runSync(sandbox.dir, 'nbdcopy', sandbox.exportUri('data'), 'image');
  expect(result).toMatchObject({ code: 0, stderr: '' });
  const image = readFileSync(path('image'));
  expect(oracle.findViolations(image)).toEqual([]);
  oracle.observe(image);
}

/** Checks that the legs hold identical data, which includes every acknowledged write. */
function expectEqualLegs(...legs: readonly string[]): void {
  const [first, ...others] = legs.map((leg) => sandbox.readLegData(leg, SIZE_MIB * 2 ** 20));
  expect(oracle.findViolations(first ?? Buffer.alloc(0))).toEqual([]);
  for (const other of others) expect(other.equals(first ?? other)).toBe(true);
}

describe('SIGTERM under traffic', () => {
  it('exits with code 0 and leaves every acknowledged write on each leg', async () => {
    const daemon = await startDaemon(sandbox.dir);
    create(['a.img', 'b.img']);
    ok('wait', 'data', '--in-sync');
    const writers = await Promise.all([startWriter(), startWriter(), startWriter()]);
    await Promise.all(writers.map(waitForWrites));
    const events = ok('events', 'data');
    expect(await daemon.stop('SIGTERM')).toBe(0);
    for (const writer of writers) {
      await writer.stop();
      expect([...writer.errors.keys()]).toEqual([]);
    }
    expectEqualLegs(path('a.img'), path('b.img'));
    await startDaemon(sandbox.dir);
    expect(status()).toMatchObject({ state: 'in-sync', resync: null });
    // After a clean stop there is no resync, so the device's event history has no new entry.
    expect(ok('events', 'data')).toBe(events);
    expectAcknowledged();
  });
});

describe('a state directory on a full disk', () => {
  needs('mounts', 'FUSE');

  /**
   * Fills the 1 MiB tmpfs until it returns ENOSPC. The daemon reserves space in state/spare for the
   * next device record. Unless `keepSpare` is set, the function deletes that reserve first and
   * fills its space too.
   */
  function fillFilesystem(tmpfsDir: string, keepSpare = false): void {
    if (!keepSpare) rmSync(join(tmpfsDir, 'state/spare'), { recursive: true });
    expect(() => writeFileSync(join(tmpfsDir, 'filler'), Buffer.alloc(2 ** 21))).toThrow('ENOSPC');
  }

  it('records a leg failure in reserved space, so that the stale leg does not start alone after a kill', async () => {
    const tmpfsDir = mountSmallTmpfs(sandbox.dir, 1);
    const state = ['--state-dir', join(tmpfsDir, 'state')];
    const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', SIZE_MIB);
    const daemon = await startDaemon(sandbox.dir, ...state);
    create([leg.path, 'good.img'], '--assume-clean');
    fillFilesystem(tmpfsDir, true);
    leg.injectFault();
    const faultWriter = await startWriter();
    await waitForWrites(faultWriter);
    await daemon.stop('SIGKILL');
    await faultWriter.stop();
    expect([...faultWriter.errors.keys()]).toEqual([]);
    leg.clearFault();
    renameSync(path('good.img'), path('good.away'));
    await startDaemon(sandbox.dir, ...state);
    expect(status().state).toBe('failed');
  });

  it('does not acknowledge a write that a leg missed unless the failure is recorded', async () => {
    const tmpfsDir = mountSmallTmpfs(sandbox.dir, 1);
    const state = ['--state-dir', join(tmpfsDir, 'state')];
    const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', SIZE_MIB);
    const legs = [leg.path, path('good.img')];
    let daemon = await startDaemon(sandbox.dir, ...state);
    create(legs, '--assume-clean');
    const healthyWriter = await startWriter();
    await waitForWrites(healthyWriter);
    await healthyWriter.stop();
    expect(healthyWriter.errors).toEqual(new Map());

    fillFilesystem(tmpfsDir);
    leg.injectFault();
    const faultWriter = await startWriter();
    await daemon.waitUntil(() => /devices\/data\.json.*cannot write a file/.test(daemon.stderr));
    await daemon.stop('SIGKILL');
    await faultWriter.stop();
    leg.clearFault();
    rmSync(join(tmpfsDir, 'filler'));

    daemon = await startDaemon(sandbox.dir, ...state);
    expectAcknowledged();
    ok('wait', 'data', '--in-sync', '--timeout', '60');
    expectAcknowledged();
    expect(await daemon.stop()).toBe(0);
    expectEqualLegs(...legs);
  });
});
