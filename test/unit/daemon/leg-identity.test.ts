// Tests two safety rules with a real device manager (TestHost). The daemon writes to a leg only if
// the leg's identity is verified or an operator confirms it. After a clean stop, the daemon trusts
// a leg's data only if no other program has written to the leg since.
import { readFileSync, renameSync, symlinkSync, utimesSync, writeFileSync } from 'node:fs';

import { TestHost, runCommand } from '../../support/daemon/device-manager.ts';
import { restoreDevice } from '../../../daemon/devices/startup/restart.ts';

const MIB = 2 ** 20;
const FOREIGN_BYTES = Buffer.alloc(2 * MIB, 'theirs');
const IN_SYNC = { state: 'in-sync', reason: null };

const host = new TestHost();
let legs: [string, string] = ['', ''];

beforeEach(() => {
  legs = [host.createZeroFile('a', 2 * MIB), host.createZeroFile('b', 2 * MIB)];
});

/**
 * Creates the 1 MiB mirror `data` on `legs`, without an initial resync.
 */
async function create(): Promise<void> {
  await host.create('data', {
    mirror: legs,
    sizeBytes: MIB,
    assumeClean: true,
  });
}

/** Makes one attempt to re-add leg 1, as the daemon would without an operator's confirmation. */
const autoReadd = (): Promise<unknown> =>
  host.manager.devices.getRunning('data').legManager.reAdd(legs[1], 'automatic');

it('does not overwrite another file that is symlinked in place of a leg', async () => {
  await create();
  await host.stop();
  const victim = host.path('victim');
  writeFileSync(victim, FOREIGN_BYTES);
  renameSync(legs[1], `${legs[1]}.away`);
  symlinkSync(victim, legs[1]);
  await host.restart('data');

  // Neither a refused re-add nor a restart may make the daemon accept the file as its leg.
  for (let i = 0; i < 2; i += 1) {
    await expect(autoReadd()).rejects.toThrow(/To overwrite it, run: dmio leg re-add .* --force/);
    await host.restart('data');
  }
  expect(readFileSync(victim).equals(FOREIGN_BYTES)).toBe(true);
  await host.manager.devices.getRunning('data').legManager.reAdd(legs[1], 'force');
  await host.waitForSync('data');
});

it('does not open a path that only a superblock names until the operator confirms it', async () => {
  await create();
  await host.remove('data');
  writeFileSync(legs[1], FOREIGN_BYTES);
  await runCommand(host.manager, 'assemble', { legs: [legs[0]], degraded: true });
  for (let i = 0; i < 2; i += 1) {
    const status = await host.getStatus('data');
    expect(status.legs[1]).toMatchObject({
      leg: legs[1],
      state: 'missing',
      recovery: { code: 'needs-re-add', isUnconfirmed: true },
    });
    await expect(autoReadd()).rejects.toThrow(/has not been confirmed/);
    expect(host.manager.devices.getRunning('data').legManager.isOpen(legs[1])).toBe(false);
    await host.restart('data');
  }
  expect(readFileSync(legs[1]).equals(FOREIGN_BYTES)).toBe(true);
  await host.manager.devices.getRunning('data').legManager.reAdd(legs[1], 'force');
  await host.waitForSync('data');
  await host.restart('data');
  expect((await host.getStatus('data')).state).toBe('in-sync');
});

describe('legs written to while the daemon was down', () => {
  /** Returns the first MiB of a leg file, which holds the mirror's data but no metadata. */
  const readData = (leg: string): Buffer => readFileSync(leg).subarray(0, MIB);

  /**
   * Fills the second 4 KiB block of a leg with `byte`, and sets an old modification time, as a
   * restore from a backup would.
   */
  function writeExternally(leg: string, byte: number): void {
    const contents = readFileSync(leg);
    writeFileSync(leg, contents.fill(byte, 4096, 8192));
    utimesSync(leg, byte, byte);
  }

  /**
   * Creates the mirror, and asserts that a plain restart leaves it in sync. Then stops the
   * daemon, modifies the legs with the given indexes, and starts the daemon again. Leg i is
   * written with the byte i + 1.
   */
  async function restartAfterWrites(...writtenLegs: readonly number[]): Promise<void> {
    await create();
    await host.restart('data');
    expect((await host.getStatus('data')).state).toBe('in-sync');
    await host.stop();
    for (const i of writtenLegs) writeExternally(legs[i] ?? '', i + 1);
    await host.restart('data');
  }

  it.each([0, 1])('are left out until the operator re-adds them (leg %d)', async (i) => {
    await restartAfterWrites(i);
    const { legManager } = host.manager.devices.getRunning('data');
    const modified = legs[i] ?? '';
    await expect(legManager.reAdd(modified, 'automatic')).rejects.toThrow(/modified outside dmiod/);
    expect(readData(modified)[4096]).toBe(i + 1);
    await legManager.reAdd(modified, 'operator');
    await host.waitForSync('data');
    for (const leg of legs) expect(readData(leg).equals(Buffer.alloc(MIB))).toBe(true);
    // The state after the resync is recorded too, so the next start needs no resync.
    await host.restart('data');
    expect((await host.getStatus('data')).state).toBe('in-sync');
  });

  it('stay as they are if all were modified', async () => {
    await restartAfterWrites(0, 1);
    expect((await host.getStatus('data')).state).toBe('failed');
    expect(legs.map((leg) => readData(leg)[4096])).toEqual([1, 2]);
  });

  it('are not detected after a crash, because the daemon itself may have changed the mtime of one leg', async () => {
    await create();
    await host.stop();
    utimesSync(legs[1], 1, 1);
    await host.start();
    const record = host.store.find('data')?.record;
    await restoreDevice(host.manager, 'data', { record: { ...record, left: {} } } as never);
    const status = await host.getStatus('data');
    expect(status).toMatchObject({ regions: { outOfSync: 0 }, legs: [IN_SYNC, IN_SYNC] });
  });
});

it('leaves an externally modified leg out of a read-only mirror', async () => {
  const config = { mirror: legs, sizeBytes: MIB, assumeClean: true, readOnly: true };
  await host.create('data', config);
  await host.stop();
  writeFileSync(legs[0], 'stray', { flag: 'r+' });
  utimesSync(legs[0], 1, 1);
  await host.restart('data');
  const status = await host.getStatus('data');
  expect(status.legs.map(({ state }) => state)).toEqual(['missing', 'in-sync']);
});
