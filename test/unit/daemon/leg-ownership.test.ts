// Tests legs that move from one mirror to another within a daemon. The previous mirror (`x`) must
// neither re-add nor trust a leg that the new mirror (`y`) has taken. The mirrors have external
// metadata, so the legs have no superblocks. Only the daemon's state directory records which mirror
// owns a leg.
import { renameSync } from 'node:fs';

import { StateFileDir } from '../../../daemon/state/mirror-state-files.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';

const SECTORS = 2048;
const ADD_OPTIONS = { writeMostly: false, force: false, create: false, replaces: null };

const host = new TestHost();
const legPath = (name: string): string => host.path(name);

beforeEach(() => {
  for (const leg of ['a', 'b', 'c', 'd']) host.createZeroFile(leg, SECTORS * 512);
});

/** Creates a mirror as `dmio create` does, and waits until it is in sync. */
async function create(name: string, legs: readonly string[]): Promise<void> {
  await host.create(name, {
    mirror: legs.map(legPath),
    from: legs.map(legPath)[0],
    ...host.metadata('external', `meta-${name}`),
  });
  await host.waitForSync(name);
}

/**
 * Returns one string per leg of the mirror `name`, such as "b missing manually": the file name, the
 * state, and "manually" if the leg is marked as failed manually, which prevents an automatic
 * re-add.
 */
async function getLegStates(name: string): Promise<readonly string[]> {
  const status = await host.getStatus(name);
  return status.legs.map(({ leg, state, failedByHand }) => {
    return `${leg.slice(-1)} ${state}${failedByHand ? ' manually' : ''}`;
  });
}

/** Marks a leg as failed in the state file of a mirror that is not running. */
async function markFailed(name: string, leg: string): Promise<void> {
  const { mirrorUuid, mirror } = host.store.find(name)?.record ?? {};
  const stateFiles = new StateFileDir(host.path(`meta-${name}`));
  const stateFile = stateFiles.read(mirrorUuid ?? '');
  if (stateFile === null) throw new Error(`${name} has no mirror state file`);
  const recordedLeg = mirror?.legs.find(({ path }) => path === legPath(leg));
  const legs = stateFile.legs.map((entry) => {
    return entry.uuid === recordedLeg?.uuid ? { ...entry, state: 'failed' as const } : entry;
  });
  await stateFiles.create({ ...stateFile, legs }, 2 ** 20);
}

/** Creates the linear device `name` on the whole of one leg file. */
const createLinear = (name: string, leg: string): Promise<unknown> =>
  host.create(name, { linear: legPath(leg) });

/** The ways in which device y can take leg b. */
const TAKEOVER_METHODS: Readonly<Record<string, () => Promise<void>>> = {
  create: () => create('y', ['c', 'b']),
  'leg add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.devices.getRunning('y').legManager.add(legPath('b'), ADD_OPTIONS);
  },
  'leg re-add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.devices.getRunning('y').legManager.add(legPath('b'), ADD_OPTIONS);
    await host.manager.devices.getRunning('y').legManager.fail(legPath('b'));
    await host.restart('x');
    await host.manager.devices.getRunning('x').legManager.reAdd(legPath('b'), 'force');
    await host.restart('y');
    await host.manager.devices.getRunning('y').legManager.reAdd(legPath('b'), 'force');
  },
};

describe.each(Object.keys(TAKEOVER_METHODS))(
  'a leg that another device has taken with %s',
  (method) => {
    it.each(['in sync', 'failed'])(
      'is released by the previous mirror, where it was %s',
      async (legState) => {
        await create('x', ['a', 'b']);
        await host.restart();
        // `markFailed` does not mark the leg as failed manually, so `x` would re-add the leg
        // automatically if `y` did not take it.
        if (legState === 'failed') await markFailed('x', 'b');
        await TAKEOVER_METHODS[method]?.();
        for (const _ of ['once', 'again']) {
          await host.restart('x', 'y');
          expect(await getLegStates('x')).toEqual(['a in-sync', 'b missing manually']);
          expect((await host.getStatus('y')).state).not.toBe('failed');
        }
      },
    );
  },
);

it('keeps the leg states if a linear device has only been created on the legs', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await markFailed('x', 'b');
  for (const leg of ['a', 'b']) {
    await createLinear('look', leg);
    await host.remove('look');
  }
  await host.restart('x');
  expect((await getLegStates('x'))[0]).toBe('a in-sync');
  expect((await getLegStates('x'))[1]).not.toMatch(/in-sync|manually/);
});

it('releases a leg from a mirror that is running without it', async () => {
  await create('x', ['a', 'b']);
  renameSync(legPath('b'), legPath('away'));
  await host.restart('x');
  renameSync(legPath('away'), legPath('b'));
  await create('y', ['c', 'b']);
  await host.restart('x', 'y');
  expect(await getLegStates('x')).toEqual(['a in-sync', 'b missing manually']);
  expect(await getLegStates('y')).toEqual(['c in-sync', 'b in-sync']);
});

it('neither starts nor creates a mirror from a failed leg after the in-sync leg was taken', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await markFailed('x', 'b');
  await create('y', ['a', 'c']);
  const expectedError = {
    code: 'would-lose-data',
    message: expect.stringMatching(/b was failed in device x/) as string,
  };
  await expect(create('z', ['b', 'd'])).rejects.toMatchObject(expectedError);
  await host.restart('x');
  const status = await host.getStatus('x');
  expect(status.reason).toMatch(
    /no in-sync leg is available: .*a has become a leg of another mirror, .*b was failed/,
  );
});
