// Tests how control commands interact with attachments (/dev/nbdN) and the statistics history. The
// device manager is real and is shared by all tests. The attachments are a fake in which only the
// device `low` is attached.
import { truncateSync } from 'node:fs';
import { join } from 'node:path';

import { EXIT } from '../../../core/control/error.ts';
import type { AttachedDevice } from '../../../daemon/nbd/attach/attach-state.ts';
import type { Attachments } from '../../../daemon/nbd/attach/attachments.ts';
import { createDeviceManager, runCommand } from '../../support/daemon/device-manager.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import type { CommandName, CommandArgs } from '../../../core/control/commands.ts';

const manager = createDeviceManager();
/** The names of the devices for which a forced detach was requested. */
const dropped: string[] = [];
/** The arguments of each request to pass a new size to the kernel. */
const sizeUpdates: unknown[] = [];
const attachments: Partial<Attachments> = {
  listNbdPaths: (name) => (name === 'low' ? ['/dev/nbd0'] : []),
  listWithSnapshots: (name) =>
    name === 'low' && manager.has(name)
      ? [{ ...({ name } as AttachedDevice), path: '/dev/nbd0' }]
      : [],
  detachWithSnapshots: (name) => Promise.resolve(void dropped.push(name)),
  listExpectedDevices: () => Promise.resolve([]),
  forgetIoErrors: () => undefined,
  propagateSize: (...args) => {
    sizeUpdates.push(args);
    return Promise.resolve({ attached: [], warnings: [] });
  },
};
const sendCommand = <C extends CommandName>(command: C, args: CommandArgs<C>) =>
  runCommand(manager, command, args, { attachments });

const dir = createTempDir();
const create = (name: string): Promise<unknown> =>
  sendCommand('create', { name, linear: join(dir, name), sizeBytes: 4096 });

it('resize propagates the size to attachments', async () => {
  await create('data');
  truncateSync(join(dir, 'data'), 8192);
  await sendCommand('resize', { name: 'data' });
  expect(sizeUpdates).toEqual([['data']]);
});

it('attach of a failed device reports the reason and the next command', async () => {
  manager.addFailed('broken', 'no leg is there', null);
  await expect(sendCommand('attach', { name: 'broken', connections: 1 })).rejects.toMatchObject({
    exit: EXIT.FAILED,
    message: 'device broken has failed: no leg is there. To retry, run: dmio resume broken',
  });
  await expect(sendCommand('attach', { name: 'none', connections: 1 })).rejects.toMatchObject({
    exit: EXIT.NOT_FOUND,
  });
});

it('overview lists every device, with details for the requested devices that exist', async () => {
  await create('open');
  manager.addFailed('open-failed', 'no leg is there', null);
  const overview = await sendCommand('overview', { open: ['open', 'removed', 'open-failed'] });
  const { devices, details } = overview;
  expect(devices.map(({ name }) => name)).toEqual(expect.arrayContaining(['open', 'open-failed']));
  expect(details).toMatchObject([
    { name: 'open', history: { everyMs: 15_000 } },
    { name: 'open-failed', history: null },
  ]);
});

it('remove requires force for an attached device, even without a kernel connection', async () => {
  await create('low');
  await expect(sendCommand('remove', { name: 'low' })).rejects.toMatchObject({
    code: 'busy',
    message: expect.stringContaining('attached as /dev/nbd0') as string,
  });
});

it('a forced remove that is refused leaves the device attached', async () => {
  const remove = (): Promise<unknown> => sendCommand('remove', { name: 'low', force: true });
  await expect(manager.withNameLock('low', remove)).rejects.toMatchObject({ code: 'busy' });
  expect(dropped).toEqual([]);
  await remove();
  expect(dropped).toEqual(['low']);
});
