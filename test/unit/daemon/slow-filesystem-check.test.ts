// Tests that the time limit on the status of a device does not include the check of its filesystems.
import { TestHost } from '../../support/daemon/device-manager.ts';

// In an ES module, Jest provides its object here instead of as a global.
const { jest: timers } = import.meta as ImportMeta & { jest: typeof jest };
const host = new TestHost();

it('does not report a device as failed because the check of its filesystem has timed out', async () => {
  await host.create('data', {
    mirror: ['a', 'b'].map((name) => host.createZeroFile(name, 2 ** 25)),
    assumeClean: true,
  });
  host.listAttachmentProblems = async () => {
    await timers.advanceTimersByTimeAsync(10_000);
    return [{ kind: 'filesystem-unchecked', filesystem: '/dev/nbd0', isLasting: false }];
  };
  timers.useFakeTimers({
    doNotFake: ['setImmediate', 'nextTick', 'queueMicrotask', 'performance'],
  });
  const { conditions } = await host.getStatus('data').finally(() => timers.useRealTimers());
  const codes = conditions.map(({ code }) => code);
  expect(codes).toContain('filesystem-unchecked');
  expect(codes).not.toContain('not-responding');
});
