import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../core/base/prng.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import { DeviceHarness } from './harness.ts';
import { CHECKS } from './checks.ts';
import type { DeviceCheck, DeviceTraits } from './checks.ts';

/** A device for one check. At least 64 logical blocks; small ones make the checks fast. */
interface DeviceUnderTest {
  readonly device: BlockDevice;
  /** Called when nothing is in flight any more. */
  close(): Promise<void> | void;
}

const CLOSE_TIMEOUT_MS = 5000;

/** Makes a fresh device for each check. The seed is for devices that are random themselves. */
export type DeviceFactory = (options: {
  readonly readOnly: boolean;
  readonly seed: number;
}) => Promise<DeviceUnderTest> | DeviceUnderTest;

/** A seed for this run: `TEST_SEED=123 npm run jest` repeats it. It is part of each test's name. */
export const SEED = Number(process.env['TEST_SEED'] ?? Date.now() % 1_000_000);

export function selectChecks(supports: DeviceTraits): readonly DeviceCheck[] {
  return CHECKS.filter(({ needs }) => {
    return needs === undefined || (supports[needs] !== false && supports[needs] !== undefined);
  });
}

/** Runs one check on one fresh device. Rejects with a Violation when the device breaks its word. */
export async function runCheck(
  check: DeviceCheck,
  factory: DeviceFactory,
  supports: DeviceTraits,
  seed = SEED,
  deadlineMs?: number,
): Promise<void> {
  const subject = await factory({ readOnly: check.onReadOnly === true, seed });
  const harness = new DeviceHarness(subject.device, deadlineMs);
  try {
    await check.run(harness, new Prng(seed), supports);
  } finally {
    await closeDevice(subject, harness.pending === 0);
  }
}

/** One that still owes endings has failed already: it is closed as far as it can be, or Jest never ends. */
async function closeDevice(subject: DeviceUnderTest, isIdle: boolean): Promise<void> {
  if (isIdle) return subject.close();
  const closing = Promise.resolve(subject.close()).catch(() => undefined);
  await Promise.race([closing, sleep(CLOSE_TIMEOUT_MS, undefined, { ref: false })]);
}

/** The contract of core/block/device.ts as tests. Every BlockDevice passes this suite. */
export function suite(name: string, factory: DeviceFactory, supports: DeviceTraits): void {
  describe(`${name} is a block device (seed ${SEED})`, () => {
    for (const check of selectChecks(supports)) {
      it(check.name, () => runCheck(check, factory, supports));
    }
  });
}
