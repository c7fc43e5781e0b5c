// A device that goes while a client's request is under way at its legs, as a FLUSH that takes minutes.
import { SILENT_LOG } from '../../../core/base/ports.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { ClosingDevices } from '../../../daemon/devices/close.ts';

/** How often its legs were looked at, and whether it was settled when it had been seen off. */
async function closeBusyDevice(
  progressPolls: number,
): Promise<readonly [looks: number, isSettled: boolean]> {
  let polls = 0;
  let isFlushed = false;
  let completeFlush: () => void = () => undefined;
  const device = {
    name: 'data',
    holder: null,
    exported: { requestsInFlight: 1 },
    recordWriter: {},
    definition: {},
    shutDown: () =>
      new Promise<void>((done) => {
        completeFlush = () => {
          isFlushed = true;
          done();
        };
      }),
    releaseLegs: () => Promise.resolve(),
    progress: () => {
      polls += 1;
      if (polls === 5) completeFlush();
      return Math.min(polls, progressPolls);
    },
  };
  await new ClosingDevices(SILENT_LOG, 10).close(device as unknown as Device);
  return [polls, isFlushed];
}

it('is waited for as long as its legs get on', async () => {
  expect(await closeBusyDevice(Infinity)).toEqual([5, true]);
});

it('is left behind when they do not, or nobody can tell', async () => {
  expect(await closeBusyDevice(2)).toEqual([3, false]);
  expect(await closeBusyDevice(0)).toEqual([1, false]);
});
