// A leg that could not be added is closed, unless the set has it; what nobody waits for any more is not begun.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import { ControlError } from '../../../core/control/error.ts';
import { NODE_CLOCK } from '../../../daemon/os/clock.ts';
import { planOf } from '../../../daemon/config/devices.ts';
import { LegChanges } from '../../../daemon/devices/manage/commands.ts';
import { suspend } from '../../../daemon/devices/reconfigure/reload.ts';
import { OpenLegs } from '../../../daemon/legs/open-legs.ts';
import type { Runner } from '../../../daemon/runtime/runner.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { alignedMemory } from '../../../daemon/os/aligned-memory.ts';
import { managerOn } from '../../support/daemon/device-manager.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();
const SNAPSHOT = {
  sizeBytes: 2 ** 20,
  regions: { sizeBytes: 65536, total: 16 },
  legs: [],
  tableLines: ['0 2048 mirror core 1 128 1 /srv/a 0'],
};
const broken = new ControlError('io', 'input/output error');

it.each([
  ['before the set was asked: it is closed', false, []],
  ['by the set, which could not record it: it stays open', true, ['new.img']],
])('io %s', async (_, isAsked, open) => {
  const path = join(folder, 'new.img');
  const legs = OpenLegs.none(createNodeLoop());
  if (!isAsked) {
    legs.openLegOf = () => {
      throw broken;
    };
  }
  const call = async (name: string): Promise<unknown> => {
    if (name === 'add-leg') throw broken;
    return name === 'snapshot' ? SNAPSHOT : null;
  };
  const environment = {
    loop: createNodeLoop(),
    clock: NODE_CLOCK,
    log: SILENT_LOG,
    memory: alignedMemory,
  };
  const changes = new LegChanges({
    name: 'data',
    runner: { call } as unknown as Runner,
    legs,
    environment,
    stack: {
      find: () => {
        throw broken;
      },
      gather: () => Promise.resolve(),
    },
    list: null,
    record: () => Promise.resolve(),
    noteTaken: () => Promise.resolve(),
  });
  const options = { writeMostly: false, force: false, create: true, replaces: null };
  await expect(changes.add(path, options)).rejects.toMatchObject({
    code: 'io',
    message: 'input/output error',
  });
  expect([...legs.devices.keys()]).toEqual(open.map((name) => join(folder, name)));
  await legs.close();
});

it('a change is not begun when who wanted it has gone before its turn', async () => {
  const mirror = ['a', 'b'].map((name) => join(folder, name));
  for (const leg of mirror) writeFileSync(leg, Buffer.alloc(2 ** 20));
  const manager = managerOn(null);
  const config = { mirror, log: 'core', 'assume-clean': true };
  await manager.create(planOf('d', config, undefined) as never);
  let end = (): void => undefined;
  const isLong = new Promise<void>((ended) => {
    end = ended;
  });
  const first = manager.legsOf('d').inTurn(() => isLong);
  const client = new AbortController();
  const changes = [
    manager.legsOf('d').fail('1', client.signal),
    manager.change('d', (device) => suspend(device, true), client.signal),
  ];
  client.abort();
  end();
  await first;
  const words = 'the change to d was canceled while it waited for an earlier change';
  for (const change of changes) {
    await expect(change).rejects.toMatchObject({ code: 'busy', message: words });
  }
  expect(await manager.status('d')).toMatchObject([{ state: 'in-sync' }]);
  expect(await manager.info('d')).toMatchObject([{ state: 'ACTIVE' }]);
  await manager.stopAll(0);
});
