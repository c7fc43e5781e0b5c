// A leg that was another device's is what its new owner says: whoever had it before neither takes it back nor
// believes it, whatever way it went.
import { renameSync } from 'node:fs';

import { loadTable, resumeDevice } from '../../../daemon/devices/reconfigure/reload.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';

const SECTORS = 2048;
const ADD_OPTIONS = { writeMostly: false, force: false, create: false, replaces: null };

const host = new TestHost();
const legPath = (name: string): string => host.path(name);

beforeEach(() => {
  for (const leg of ['a', 'b', 'c', 'd']) host.createZeroFile(leg, SECTORS * 512);
});

/** As `dmio create`. */
async function create(name: string, legs: readonly string[]): Promise<void> {
  await host.create(name, { mirror: legs.map(legPath), log: 'core' }, { source: 'create' });
  await host.waitForSync(name);
}

async function getLegStates(name: string): Promise<readonly string[]> {
  const status = await host.getStatus(name);
  return status.legs.map(({ leg, state, failedByHand }) => {
    return `${leg.slice(-1)} ${state}${failedByHand ? ' by hand' : ''}`;
  });
}

/** As if it had failed: of a device that does not run. */
async function markFailed(name: string, leg: string): Promise<void> {
  const { setUuid, mirror } = host.store.find(name)?.record ?? {};
  const stateFile = host.store.stateFiles.read(setUuid ?? '');
  if (stateFile === null) throw new Error(`${name} has no set file`);
  const recordedLeg = mirror?.legs.find(({ path }) => path === legPath(leg));
  const legs = stateFile.legs.map((entry) => {
    return entry.uuid === recordedLeg?.uuid ? { ...entry, state: 'failed' as const } : entry;
  });
  await host.store.stateFiles.create({ ...stateFile, legs });
}

const createLinear = (name: string, leg: string): Promise<unknown> =>
  host.create(name, { table: `0 ${SECTORS} linear ${legPath(leg)} 0` }, { source: 'create' });

/** Ways of the device y to the leg b. */
const TAKEOVER_METHODS: Readonly<Record<string, () => Promise<void>>> = {
  create: () => create('y', ['c', 'b']),
  'leg add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.getLegManager('y').add(legPath('b'), ADD_OPTIONS);
  },
  'leg re-add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.getLegManager('y').add(legPath('b'), ADD_OPTIONS);
    await host.manager.getLegManager('y').fail(legPath('b'));
    await host.restart('x');
    await host.manager.getLegManager('x').reAdd(legPath('b'), 'force');
    await host.restart('y');
    await host.manager.getLegManager('y').reAdd(legPath('b'), 'force');
  },
  reload: async () => {
    await createLinear('y', 'c');
    const nextTable = `0 ${SECTORS} mirror core 1 64 2 ${legPath('c')} 0 ${legPath('b')} 0`;
    await host.manager.modify('y', (device, context) =>
      loadTable(device, nextTable, false, context),
    );
    await host.manager.modify('y', resumeDevice);
  },
};

describe.each(Object.keys(TAKEOVER_METHODS))(
  'a leg that another device has got by %s',
  (method) => {
    it.each(['in sync', 'out'])('is let go by the one where it was %s', async (legState) => {
      await create('x', ['a', 'b']);
      await host.restart();
      // Not by hand: it would come back by itself.
      if (legState === 'out') await markFailed('x', 'b');
      await TAKEOVER_METHODS[method]?.();
      for (const _ of ['once', 'again']) {
        await host.restart('x', 'y');
        expect(await getLegStates('x')).toEqual(['a in-sync', 'b missing by hand']);
        expect((await host.getStatus('y')).state).not.toBe('failed');
      }
    });
  },
);

it('is still the one it was, when somebody has looked at it through a linear device', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await markFailed('x', 'b');
  for (const leg of ['a', 'b']) {
    await createLinear('look', leg);
    await host.remove('look');
  }
  await host.restart('x');
  expect((await getLegStates('x'))[0]).toBe('a in-sync');
  expect((await getLegStates('x'))[1]).not.toMatch(/in-sync|by hand/);
});

it('is a leg of the mirror that a linear device becomes, which had looked at it', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await createLinear('y', 'b');
  const nextTable = `0 ${SECTORS} mirror core 1 64 2 ${legPath('b')} 0 ${legPath('c')} 0`;
  const loaded = (force: boolean) =>
    host.manager.modify('y', (device, context) => loadTable(device, nextTable, force, context));
  await markFailed('x', 'b');
  await expect(loaded(false)).rejects.toMatchObject({
    code: 'would-lose-data',
    message: expect.stringMatching(
      /b was failed in device x and is missing writes that are on .*a\./,
    ) as string,
  });
  await loaded(true);
  await host.manager.modify('y', resumeDevice);
  for (const _ of ['once', 'again']) {
    await host.restart('x', 'y');
    expect(await getLegStates('x')).toEqual(['a in-sync', 'b missing by hand']);
    expect((await getLegStates('y'))[0]).toBe('b in-sync');
  }
});

it('is let go by a device that runs without it', async () => {
  await create('x', ['a', 'b']);
  renameSync(legPath('b'), legPath('away'));
  await host.restart('x');
  renameSync(legPath('away'), legPath('b'));
  await create('y', ['c', 'b']);
  await host.restart('x', 'y');
  expect(await getLegStates('x')).toEqual(['a in-sync', 'b missing by hand']);
  expect(await getLegStates('y')).toEqual(['c in-sync', 'b in-sync']);
});

it('is not started from when all others have gone, nor is a mirror made of what is left', async () => {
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
