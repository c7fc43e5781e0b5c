// Tests two daemons that each start a mirror from a different one of its legs. The daemons share no
// state except the superblocks on the legs.
import { renameSync } from 'node:fs';

import { createDeviceManager, TestHost, runCommand } from '../../support/daemon/device-manager.ts';

const host = new TestHost();

it('refuses a leg that another host used alone while this host used the other leg', async () => {
  const [a, b] = [host.createZeroFile('a'), host.createZeroFile('b')];
  await host.create('data', { mirror: [a, b], assumeClean: true });
  await host.stop();

  // Each assembly increases the generation (event count) in the superblock. Assemble leg `a` often
  // enough that its generation exceeds any that the first host has seen.
  const otherHost = createDeviceManager();
  for (let i = 0; i < 3; i += 1) {
    await runCommand(otherHost, 'assemble', { legs: [a], name: 'data', degraded: true });
    await runCommand(otherHost, 'remove', { name: 'data' });
  }

  /** Restarts the first host while `leg` is missing, and then puts the file back. */
  const startWithout = async (leg: string): Promise<void> => {
    await host.stop();
    renameSync(leg, `${leg}.away`);
    await host.restart('data');
    renameSync(`${leg}.away`, leg);
  };
  await startWithout(a);
  expect(host.manager.isFailed('data')).toBe(false);
  await startWithout(b);
  const status = await host.getStatus('data');
  expect(status.state).toBe('failed');
  expect(status.reason).toContain(
    'a is missing writes that this daemon acknowledged. The current data is on ',
  );
});
