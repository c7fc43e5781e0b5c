// Tests that commands find a leg under any path that leads to the same file. matchLegName returns
// the mirror's own name for the leg, or the query itself if no single leg matches. A leg can also
// be named by its number or by an NBD URI.
import { linkSync, mkdirSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { matchLegName } from '../../../daemon/legs/names.ts';
import {
  toDeviceRequest,
  createDeviceManager,
  runCommand,
} from '../../support/daemon/device-manager.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { createAndList } from '../../../daemon/service/commands/create.ts';

const dir = createTempDir();
const tempPath = (name: string): string => join(dir, name);

it('resolves hard and symbolic links to the name of the leg, even if the file is gone', async () => {
  mkdirSync(tempPath('disks'));
  for (const name of ['a', 'b', 'other']) writeFileSync(tempPath(`disks/${name}`), '');
  symlinkSync('disks', tempPath('by-id'));
  symlinkSync('by-id/b', tempPath('second'));
  const legs = [tempPath('disks/a'), tempPath('second'), 'nbd://far/x'];
  const resolveName = (query: string): Promise<string> => matchLegName(legs, query);

  linkSync(tempPath('disks/a'), tempPath('hard'));
  expect(await resolveName(tempPath('hard'))).toBe(tempPath('disks/a'));
  for (const query of ['1', 'nbd://far/y', tempPath('disks/other'), tempPath('nothing')]) {
    expect(await resolveName(query)).toBe(query);
  }
  for (const _ of ['there', 'gone']) {
    expect(await resolveName(tempPath('by-id/a'))).toBe(tempPath('disks/a'));
    expect(await resolveName(tempPath('disks/b'))).toBe(tempPath('second'));
    expect(await resolveName(tempPath('by-id/b'))).toBe(tempPath('second'));
    for (const name of ['a', 'b']) rmSync(tempPath(`disks/${name}`), { force: true });
  }
});

it('matches no leg if the path is ambiguous or the links form a loop', async () => {
  writeFileSync(tempPath('one'), '');
  for (const name of ['x', 'y']) symlinkSync('one', tempPath(name));
  expect(await matchLegName([tempPath('x'), tempPath('y')], tempPath('one'))).toBe(tempPath('one'));
  symlinkSync('round', tempPath('round'));
  expect(await matchLegName([tempPath('x')], tempPath('round'))).toBe(tempPath('round'));
});

it('resolves the source leg of a repairing scrub', async () => {
  for (const [i, name] of ['left', 'right'].entries()) {
    writeFileSync(tempPath(name), Buffer.alloc(2 ** 20, i));
  }
  symlinkSync('right', tempPath('link'));
  const manager = createDeviceManager();
  const config = {
    mirror: [tempPath('left'), tempPath('right')],
    assumeClean: true,
  };
  await createAndList(manager, {
    ...toDeviceRequest('d', config),
    force: true,
  });
  const command = {
    action: 'start',
    repair: 'from-leg',
    from: tempPath('link'),
    anew: false,
  } as const;
  const { scrub } = await runCommand(manager, 'scrub', { name: 'd', ...command });
  expect(scrub).toMatchObject({ state: 'running' });
  await manager.stopAll(0);
});
