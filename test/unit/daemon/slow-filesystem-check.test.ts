// Tests that the time limit on the status of a device does not include the check of its filesystems.
import { jest } from '@jest/globals';

import { TestHost } from '../../support/daemon/device-manager.ts';

const host = new TestHost();

it('does not report a device as failed because the check of its filesystem has timed out', async () => {
  await host.create('data', {
    mirror: ['a', 'b'].map((name) => host.createZeroFile(name, 2 ** 25)),
    assumeClean: true,
  });
  host.findAttachmentProblem = async () => {
    await jest.advanceTimersByTimeAsync(10_000);
    return { kind: 'filesystem-unchecked', path: '/dev/nbd0', isLasting: false };
  };
  jest.useFakeTimers({ doNotFake: ['setImmediate', 'nextTick', 'queueMicrotask', 'performance'] });
  const { conditions } = await host.getStatus('data').finally(() => jest.useRealTimers());
  const codes = conditions.map(({ code }) => code);
  expect(codes).toContain('filesystem-unchecked');
  expect(codes).not.toContain('not-responding');
});
