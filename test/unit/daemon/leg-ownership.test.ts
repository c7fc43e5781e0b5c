// A leg that was another device's is what its new owner says: whoever had it before neither takes it back nor
// believes it, whatever way it went.
import { renameSync } from 'node:fs';

import { load, resume } from '../../../daemon/devices/reconfigure/reload.ts';
import { TestHost } from '../../support/daemon/device-manager.ts';

const SECTORS = 2048;
const NEW = { writeMostly: false, force: false, create: false, replaces: null };

const host = new TestHost();
const at = (name: string): string => host.path(name);

beforeEach(() => {
  for (const leg of ['a', 'b', 'c', 'd']) host.blank(leg, SECTORS * 512);
});

/** As `dmio create`. */
async function create(name: string, legs: readonly string[]): Promise<void> {
  await host.create(name, { mirror: legs.map(at), log: 'core' }, { source: 'create' });
  await host.untilInSync(name);
}

async function statesOf(name: string): Promise<readonly string[]> {
  const status = await host.statusOf(name);
  return status.legs.map(({ leg, state, failedByHand }) => {
    return `${leg.slice(-1)} ${state}${failedByHand ? ' by hand' : ''}`;
  });
}

/** As if it had failed: of a device that does not run. */
async function putOut(name: string, leg: string): Promise<void> {
  const { setUuid, mirror } = host.store.find(name)?.record ?? {};
  const word = host.store.sets.read(setUuid ?? '');
  if (word === null) throw new Error(`${name} has no set file`);
  const known = mirror?.legs.find(({ path }) => path === at(leg));
  const legs = word.legs.map((one) => {
    return one.uuid === known?.uuid ? { ...one, state: 'failed' as const } : one;
  });
  await host.store.sets.make({ ...word, legs });
}

const createLinear = (name: string, leg: string): Promise<unknown> =>
  host.create(name, { table: `0 ${SECTORS} linear ${at(leg)} 0` }, { source: 'create' });

/** Ways of the device y to the leg b. */
const WAYS: Readonly<Record<string, () => Promise<void>>> = {
  create: () => create('y', ['c', 'b']),
  'leg add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.legsOf('y').add(at('b'), NEW);
  },
  'leg re-add': async () => {
    await create('y', ['c', 'd']);
    await host.manager.legsOf('y').add(at('b'), NEW);
    await host.manager.legsOf('y').fail(at('b'));
    await host.restart('x');
    await host.manager.legsOf('x').readd(at('b'), 'force');
    await host.restart('y');
    await host.manager.legsOf('y').readd(at('b'), 'force');
  },
  reload: async () => {
    await createLinear('y', 'c');
    const next = `0 ${SECTORS} mirror core 1 64 2 ${at('c')} 0 ${at('b')} 0`;
    await host.manager.change('y', (device, context) => load(device, next, false, context));
    await host.manager.change('y', resume);
  },
};

describe.each(Object.keys(WAYS))('a leg that another device has got by %s', (way) => {
  it.each(['in sync', 'out'])('is let go by the one where it was %s', async (how) => {
    await create('x', ['a', 'b']);
    await host.restart();
    // Not by hand: it would come back by itself.
    if (how === 'out') await putOut('x', 'b');
    await WAYS[way]?.();
    for (const _ of ['once', 'again']) {
      await host.restart('x', 'y');
      expect(await statesOf('x')).toEqual(['a in-sync', 'b missing by hand']);
      expect((await host.statusOf('y')).state).not.toBe('failed');
    }
  });
});

it('is still the one it was, when somebody has looked at it through a linear device', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await putOut('x', 'b');
  for (const leg of ['a', 'b']) {
    await createLinear('look', leg);
    await host.remove('look');
  }
  await host.restart('x');
  expect((await statesOf('x'))[0]).toBe('a in-sync');
  expect((await statesOf('x'))[1]).not.toMatch(/in-sync|by hand/);
});

it('is a leg of the mirror that a linear device becomes, which had looked at it', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await createLinear('y', 'b');
  const next = `0 ${SECTORS} mirror core 1 64 2 ${at('b')} 0 ${at('c')} 0`;
  const loaded = (force: boolean) =>
    host.manager.change('y', (device, context) => load(device, next, force, context));
  await putOut('x', 'b');
  await expect(loaded(false)).rejects.toMatchObject({
    code: 'would-lose-data',
    message: expect.stringMatching(
      /b was failed in device x and is missing writes that are on .*a\./,
    ) as string,
  });
  await loaded(true);
  await host.manager.change('y', resume);
  for (const _ of ['once', 'again']) {
    await host.restart('x', 'y');
    expect(await statesOf('x')).toEqual(['a in-sync', 'b missing by hand']);
    expect((await statesOf('y'))[0]).toBe('b in-sync');
  }
});

it('is let go by a device that runs without it', async () => {
  await create('x', ['a', 'b']);
  renameSync(at('b'), at('away'));
  await host.restart('x');
  renameSync(at('away'), at('b'));
  await create('y', ['c', 'b']);
  await host.restart('x', 'y');
  expect(await statesOf('x')).toEqual(['a in-sync', 'b missing by hand']);
  expect(await statesOf('y')).toEqual(['c in-sync', 'b in-sync']);
});

it('is not started from when all others have gone, nor is a mirror made of what is left', async () => {
  await create('x', ['a', 'b']);
  await host.restart();
  await putOut('x', 'b');
  await create('y', ['a', 'c']);
  const refusal = {
    code: 'would-lose-data',
    message: expect.stringMatching(/b was failed in device x/) as string,
  };
  await expect(create('z', ['b', 'd'])).rejects.toMatchObject(refusal);
  await host.restart('x');
  const status = await host.statusOf('x');
  expect(status.reason).toMatch(
    /no in-sync leg is available: .*a has become a leg of another mirror, .*b was failed/,
  );
});
