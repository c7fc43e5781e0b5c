// Tests creating a device on legs that already have the superblock of a mirror. TestHost runs a
// real device manager on temporary files.
import { randomUUID } from 'node:crypto';
import { renameSync } from 'node:fs';

import { formatLegs } from '../../../daemon/legs/metadata-io.ts';
import { openFileDevice } from '../../../daemon/host/files/open-file.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { TestHost, runCommand } from '../../support/daemon/device-manager.ts';

const host = new TestHost();

/** Creates the mirror `name` on the leg paths in `mirror`, without an initial resync. */
const create = (name: string, mirror: string[]): Promise<unknown> =>
  host.create(name, { mirror, assumeClean: true });

it('refuses the legs of a mirror that exists as a failed device', async () => {
  const legs = [host.createZeroFile('p'), host.createZeroFile('q')];
  await create('data', legs);
  await host.stop();
  for (const leg of legs) renameSync(leg, `${leg}.away`);
  await host.restart('data');
  expect(host.manager.isFailed('data')).toBe(true);
  for (const leg of legs) renameSync(`${leg}.away`, leg);
  await expect(create('other', legs)).rejects.toMatchObject({
    code: 'would-lose-data',
    message: expect.stringContaining('run: dmio assemble') as string,
  });
});

describe('a mirror whose creation was interrupted by a crash', () => {
  /**
   * Returns the paths of two legs of the mirror `other`, of which only the first has the initial
   * superblock. The function formats both legs, and then overwrites the second with zeros.
   */
  async function createHalfFormatted(): Promise<readonly [string, string]> {
    const loop = createNodeLoop();
    const options = { loop, readOnly: false, exclusive: true };
    const [first, second] = [host.createZeroFile('first'), host.createZeroFile('second')];
    const devices = await Promise.all([first, second].map((leg) => openFileDevice(leg, options)));
    const mirrorInfo = {
      uuid: randomUUID(),
      name: 'other',
      run: '1'.repeat(16),
      nowMs: 0,
      zeroed: false,
    };
    const legs = devices.map((device) => {
      return { name: device.name, uuid: randomUUID(), device, inSync: true };
    });
    await formatLegs({ ...mirrorInfo, dataSectors: 1024, regionSectors: 128, legs });
    for (const device of devices) await device.close();
    return [first, host.createZeroFile('second')];
  }

  it('can be created again on the same legs', async () => {
    const [first, second] = await createHalfFormatted();
    await create('other', [first, second]);
    const status = await host.getStatus('other');
    expect(status.legs.map(({ state }) => state)).toEqual(['in-sync', 'in-sync']);
  });

  it('cannot be created again with a different leg, or after it has been started', async () => {
    const [first, second] = await createHalfFormatted();
    const blank = host.createZeroFile('blank');
    const expectedError = {
      code: 'would-lose-data',
      message: expect.stringMatching(/first belongs to mirror other/) as string,
    };
    await expect(create('other', [first, blank])).rejects.toMatchObject(expectedError);
    await runCommand(host.manager, 'assemble', { legs: [first], name: 'other', degraded: true });
    await host.remove('other');
    await expect(create('other', [first, second])).rejects.toMatchObject(expectedError);
  });
});
