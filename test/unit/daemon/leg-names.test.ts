// A leg is found by whatever name leads to it.
import { linkSync, mkdirSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { planOf } from '../../../daemon/config/devices.ts';
import { calledIn } from '../../../daemon/legs/names.ts';
import { managerOn } from '../../support/daemon/device-manager.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();
const at = (name: string): string => join(folder, name);

it('is called as the set has it, also when what is behind the names is gone', async () => {
  mkdirSync(at('disks'));
  for (const name of ['a', 'b', 'other']) writeFileSync(at(`disks/${name}`), '');
  symlinkSync('disks', at('by-id'));
  symlinkSync('by-id/b', at('second'));
  const legs = [at('disks/a'), at('second'), 'dm:lower', 'nbd://far/x'];
  const called = (wanted: string): Promise<string> => calledIn(legs, wanted);

  linkSync(at('disks/a'), at('hard'));
  expect(await called(at('hard'))).toBe(at('disks/a'));
  for (const wanted of ['1', 'dm:lower', 'nbd://far/y', at('disks/other'), at('nothing')]) {
    expect(await called(wanted)).toBe(wanted);
  }
  for (const _ of ['there', 'gone']) {
    expect(await called(at('by-id/a'))).toBe(at('disks/a'));
    expect(await called(at('disks/b'))).toBe(at('second'));
    expect(await called(at('by-id/b'))).toBe(at('second'));
    for (const name of ['a', 'b']) rmSync(at(`disks/${name}`), { force: true });
  }
});

it('is nobody where two are meant, or links lead nowhere', async () => {
  writeFileSync(at('one'), '');
  for (const name of ['x', 'y']) symlinkSync('one', at(name));
  expect(await calledIn([at('x'), at('y')], at('one'))).toBe(at('one'));
  symlinkSync('round', at('round'));
  expect(await calledIn([at('x')], at('round'))).toBe(at('round'));
});

it('is the source of a scrub that repairs, too', async () => {
  for (const [i, name] of ['left', 'right'].entries()) {
    writeFileSync(at(name), Buffer.alloc(2 ** 20, i));
  }
  symlinkSync('right', at('link'));
  const manager = managerOn(null);
  const config = { mirror: [at('left'), at('right')], log: 'core', 'assume-clean': true };
  await manager.create({ ...planOf('d', config, undefined), content: { kind: 'take' } } as never);
  const order = { action: 'start', repair: 'from-leg', from: at('link'), anew: false } as const;
  const { scrub } = await manager.scrub('d', order);
  expect(scrub).toMatchObject({ state: 'running' });
  await manager.stopAll(0);
});
