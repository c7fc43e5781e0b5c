/*
 * Runs the checks of checks.ts as a Jest suite against any implementation of BlockDevice, dmiod's
 * interface for submitting bios (block I/O requests). The checks verify the contract of that
 * interface, such as that each bio completes exactly once.
 */

import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../support/util/prng.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { DeviceHarness } from './harness.ts';
import { CHECKS } from './checks.ts';
import type { DeviceCheck, DeviceTraits } from './checks.ts';
import { SEED } from '../../support/long-run.ts';

/**
 * The device for one check. It needs at least 64 logical blocks, and a small device keeps the
 * checks fast.
 */
interface DeviceUnderTest {
  readonly device: BlockDevice;
  /** Releases the device after the check. No I/O is in flight unless the check has failed. */
  close(): Promise<void> | void;
}

const CLOSE_TIMEOUT_MS = 5000;

/**
 * Creates a new device for each check. `seed` is for devices with random behavior, such as delays.
 */
export type DeviceFactory = (options: {
  readonly readOnly: boolean;
  readonly seed: number;
}) => Promise<DeviceUnderTest> | DeviceUnderTest;

/**
 * Returns the checks that apply to a device. `supports` lists the device's traits, such as whether
 * it starts zeroed. A check is omitted if it needs a trait that is false.
 */
export function selectChecks(supports: DeviceTraits): readonly DeviceCheck[] {
  return CHECKS.filter(({ needs }) => needs === undefined || supports[needs]);
}

/**
 * Creates a device (read-only if the check requires that), runs one check on it, and closes it.
 * Rejects with a ContractViolation if the device breaks the contract. `deadlineMs` limits each wait
 * for bios to complete.
 */
export async function runCheck(
  check: DeviceCheck,
  factory: DeviceFactory,
  seed = SEED,
  deadlineMs?: number,
): Promise<void> {
  const subject = await factory({ readOnly: check.onReadOnly === true, seed });
  const harness = new DeviceHarness(subject.device, deadlineMs);
  try {
    await check.run(harness, new Prng(seed));
  } finally {
    await closeDevice(subject, harness.pending === 0);
  }
}

/**
 * Closes the device. If bios are still in flight (`isIdle` is false), the check has already failed.
 * The function then ignores a rejection from `close` and waits at most CLOSE_TIMEOUT_MS, so that
 * Jest does not hang.
 */
async function closeDevice(subject: DeviceUnderTest, isIdle: boolean): Promise<void> {
  if (isIdle) return subject.close();
  const closing = Promise.resolve(subject.close()).catch(() => undefined);
  await Promise.race([closing, sleep(CLOSE_TIMEOUT_MS, undefined, { ref: false })]);
}

/** Registers one test for each applicable check of the contract in core/block/device.ts. */
export function suite(name: string, factory: DeviceFactory, supports: DeviceTraits): void {
  describe(`${name} satisfies the block device contract (seed ${SEED})`, () => {
    for (const check of selectChecks(supports)) {
      it(check.name, () => expect(runCheck(check, factory)).resolves.toBeUndefined());
    }
  });
}
