// What commands do beside the device itself.
import { EXIT } from '../../../core/control/error.ts';
import type { CommandName, Request } from '../../../core/control/messages.ts';
import type { OverviewReport } from '../../../core/control/status.ts';
import type { Attachments } from '../../../daemon/attach/attachments.ts';
import { History } from '../../../daemon/monitoring/stats-history.ts';
import { makeHandler } from '../../../daemon/control/commands.ts';
import { managerOn } from '../../support/daemon/device-manager.ts';

const manager = managerOn(null);
const dropped: string[] = [];
const told: unknown[] = [];
const attachments: Partial<Attachments> = {
  of: (name) => (name === 'low' ? ['/dev/nbd0'] : []),
  drop: (name) => Promise.resolve(void dropped.push(name)),
  tellSize: (...what) => {
    told.push(what);
    return { attached: [], warnings: [] };
  },
};
const handler = makeHandler({
  manager,
  history: new History((name) => manager.stats(name)),
  attachments: attachments as Attachments,
  isConfigured: () => false,
  warningsOf: () => [],
  removed: () => undefined,
  startAgain: () => Promise.resolve(),
  uriOf: () => null,
  engine: 'node',
});
const ask = (command: CommandName, args: Request['args']): Promise<unknown> =>
  handler({ id: 1, command, args }, new AbortController().signal);

it('resume: who has attached the device hears that it has grown, and nothing when it has not', async () => {
  await ask('create', { name: 'data', table: '0 8 zero' });
  for (const sectors of [8, 16]) {
    await ask('reload', { name: 'data', table: `0 ${sectors} zero` });
    await ask('resume', { name: 'data' });
  }
  expect(told).toEqual([['data', 8192]]);
});

it('attach of a failed device says why it is failed, and what to do', async () => {
  manager.addFailed('broken', 'create', 'no leg is there', null, false);
  await expect(ask('attach', { name: 'broken', connections: 1 })).rejects.toMatchObject({
    exit: EXIT.FAILED,
    message: 'device broken has failed: no leg is there. To retry, run: dmio resume broken',
  });
  await expect(ask('attach', { name: 'none', connections: 1 })).rejects.toMatchObject({
    exit: EXIT.NOT_FOUND,
  });
});

it('overview has every device, and more of the open ones that are there', async () => {
  await ask('create', { name: 'open', table: '0 8 zero' });
  manager.addFailed('open-failed', 'create', 'no leg is there', null, false);
  const asked = await ask('overview', { open: ['open', 'removed', 'open-failed'] });
  const { devices, details } = asked as OverviewReport;
  expect(devices.map(({ name }) => name)).toEqual(expect.arrayContaining(['open', 'open-failed']));
  expect(details).toMatchObject([
    { name: 'open', history: { everyMs: 15_000 } },
    { name: 'open-failed', history: null },
  ]);
});

it('remove: an attached device needs force, also while the kernel has no connection to it', async () => {
  await ask('create', { name: 'low', table: '0 2048 zero' });
  await expect(ask('remove', { name: 'low' })).rejects.toMatchObject({
    code: 'busy',
    message: expect.stringContaining('attached as /dev/nbd0') as string,
  });
});

it('remove leaves it attached when it refuses by force, too', async () => {
  await ask('create', { name: 'top', table: '0 2048 linear dm:low 0' });
  await expect(ask('remove', { name: 'low', force: true })).rejects.toMatchObject({
    message: 'device low is in use as a leg of top',
  });
  expect(dropped).toEqual([]);
  await ask('remove', { name: 'top' });
  await ask('remove', { name: 'low', force: true });
  expect(dropped).toEqual(['top', 'low']);
});
