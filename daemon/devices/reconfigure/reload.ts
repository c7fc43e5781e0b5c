/**
 * Implements `dmio reload`, `clear`, `suspend` and `resume`, with the semantics of dmsetup. A
 * device has a live table, and may have an inactive table that `reload` has validated and the next
 * `resume` activates.
 *
 * Suspending queues new requests, waits for those in flight, flushes, and marks a mirror as clean.
 *
 * Neither table of a reload may contain a mirror, because a table does not say which legs are in
 * sync. A mirror changes in place instead.
 */
import { sectorsToBytes } from '../../../core/base/units.ts';
import { errnoName } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { SwapPlan } from '../../runtime/runner.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import { type DeviceSpec, listDevicePaths } from '../../table/spec.ts';
import type { InactiveTable } from '../device-state.ts';
import type { Device } from '../device.ts';
import { checkUpperMirrorSafe } from './reload-stacked.ts';
import { OpenLegs } from '../../legs/open-legs.ts';
import { LegTimeouts } from '../../legs/timeouts.ts';
import { dryRunTable } from '../assemble/start-runtime.ts';
import { checkNoSuspendedLower } from '../../legs/stack.ts';
import type { DeviceContext } from '../context.ts';

/**
 * Validates a table, opens the new legs, and stores the table as the inactive table in place of any
 * earlier one. The live table is not affected.
 * @param force let the resume proceed after a failed flush
 * @throws ControlError with code `unsupported` if either table has a mirror, or any other reason to
 *   refuse the table. The device then has no inactive table.
 */
export async function loadTable(
  device: Device,
  spec: DeviceSpec,
  force: boolean,
  context: DeviceContext,
): Promise<void> {
  const { name, definition, currentLegs, runner } = device;
  await clearInactiveTable(device);
  if (definition.spec.kind === 'mirror' || spec.kind === 'mirror') {
    throw new ControlError(
      'unsupported',
      `cannot reload device ${name}: a table that contains a mirror cannot be loaded or replaced. ` +
        'To change a mirror, use dmio resize, dmio leg add, dmio leg replace or dmio set. For any ' +
        'other change, run dmio remove and then dmio create',
    );
  }
  checkShrinkAllowed(device, spec, context);
  const paths = listDevicePaths(spec);
  const unopened = paths.filter((path) => !currentLegs.isOpen(path));
  await context.stack.colocate(unopened, runner.getLowerInfo().placement?.thread ?? null);
  const { readOnly, blockBytes } = definition;
  const options = { upper: name, stack: context.stack, writer: currentLegs.writer };
  const addedLegs = await OpenLegs.open(unopened, {
    ...context.environment,
    ...options,
    purpose: { kind: 'require-all' },
    readOnly,
    cache: definition.options.cache ?? [],
    timeouts: new LegTimeouts(definition.options.legTimeout),
    blockBytes,
  });
  try {
    if (!readOnly) addedLegs.checkUnowned();
    await checkUpperMirrorSafe(device, spec, context.stack);
    const legs = currentLegs.mergedView(addedLegs, paths);
    const { limits } = dryRunTable(
      { definition: { ...definition, spec }, legs, plan: null },
      context,
    );
    const advertisedBytes = device.exported.logicalBlockBytes;
    if (limits.logicalBlockSize > advertisedBytes) {
      throw new ControlError(
        'bad-table',
        `cannot increase the logical block size of ${name} from ${advertisedBytes} to ${limits.logicalBlockSize} ` +
          'bytes, because clients rely on it. Remove the device and create it again',
      );
    }
    device.changeState({ kind: 'load', table: { spec, addedLegs, force, context } });
  } catch (error) {
    await addedLegs.rollBack();
    throw error;
  }
}

/** Discards the inactive table, if any, and closes the legs that were opened for that table. */
export async function clearInactiveTable(device: Device): Promise<void> {
  const inactive = device.inactiveTable;
  device.changeState({ kind: 'unload' });
  await inactive?.addedLegs.close();
}

/**
 * Suspends I/O, and flushes if `flush` is set. Does nothing if the device is already suspended.
 * @throws ControlError with code `busy` if the flush would block on a suspended lower device
 */
export async function suspendDevice(device: Device, flush: boolean): Promise<void> {
  if (device.isSuspended) return;
  if (flush) await checkNoSuspendedLower(device);
  await device.runner.call('suspend', { flush });
  device.changeState({ kind: 'suspend', isFlushed: flush });
}

/**
 * Activates the inactive table, if there is one, resumes I/O, and closes the legs that only the old
 * table used.
 * @throws ControlError if the table cannot be activated. The live table then stays in effect, and
 *   the device remains suspended if it was suspended before the call.
 */
export async function resumeDevice(device: Device): Promise<void> {
  const inactive = device.inactiveTable;
  if (inactive !== null) {
    const wasSuspended = device.isSuspended;
    // If the table was loaded with `--force`, suspend without a flush, so that a failed flush
    // cannot prevent the swap. `swapInTable` still flushes, and only reports a failure.
    await suspendDevice(device, !inactive.force);
    try {
      await swapInTable(device, inactive);
    } catch (error) {
      if (!wasSuspended) await resumeIo(device);
      throw error;
    }
  }
  await resumeIo(device);
  if (inactive !== null) await device.currentLegs.closeOthers(listDevicePaths(inactive.spec));
}

/**
 * Resumes I/O without changing the table. Does nothing if the device is not suspended. First
 * completes any rewrite of the device record that an earlier failure left
 * pending. If that fails, the device stays suspended.
 */
export async function resumeIo(device: Device): Promise<void> {
  const { state } = device;
  // A mirror can have been taken over while it was suspended.
  if (state.kind !== 'suspended' && state.kind !== 'taken-over') return;
  if (state.kind === 'suspended') await state.beforeResume?.();
  await device.runner.call('resume', null);
  device.changeState({ kind: 'resume' });
}

/**
 * Makes the inactive table of a suspended device live. The checks of `loadTable` that depend on the
 * device's clients and upper devices are repeated. A failed flush is only logged if the table was
 * loaded with `--force` or the device was suspended with `--noflush`.
 */
async function swapInTable(
  device: Device,
  { spec, addedLegs, force, context }: InactiveTable,
): Promise<void> {
  const { name, runner, currentLegs, state } = device;
  const errno = await runner.call('flush-suspended', {
    allowDataLoss: force || (state.kind === 'suspended' && !state.isFlushed),
  });
  if (errno !== 0) {
    const message = 'the table was replaced after a failed flush; recent writes may be lost';
    device.log.error({ device: name, why: errnoName(errno) }, message);
  }
  checkShrinkAllowed(device, spec, context);
  await checkUpperMirrorSafe(device, spec, context.stack);
  const legs = currentLegs.mergedView(addedLegs, listDevicePaths(spec));
  await switchTable(device, {
    definition: { ...device.definition, spec },
    legs,
    plan: null,
  });
  // The I/O thread knows the new remote legs only after the swap, so they are adopted only now.
  currentLegs.adopt(addedLegs);
  device.changeState({ kind: 'unload' });
}

/**
 * Replaces the table of a suspended device, first in the device record and then in the I/O thread.
 *
 * After a failure, the live table is written back to the record. That write must succeed before I/O
 * resumes, because a crash would otherwise start the abandoned table, which knows nothing of later
 * writes.
 * @throws ControlError if the table cannot be stored or built. The live table then stays in effect.
 */
async function switchTable(
  device: Device,
  next: SwapPlan & { readonly definition: DeviceDefinition },
): Promise<void> {
  const { recordWriter, runner, definition } = device;
  try {
    await recordWriter?.replace(next.definition);
    await runner.swap(next);
  } catch (error) {
    const restoreRecord = async (): Promise<void> => {
      await recordWriter?.replace(definition);
      device.changeState({ kind: 'require-before-resume', step: null });
    };
    device.changeState({ kind: 'require-before-resume', step: restoreRecord });
    await restoreRecord();
    throw error;
  }
  device.definition = next.definition;
  device.changeState({ kind: 'require-before-resume', step: null });
}

/**
 * Refuses to shrink a device that is in use, because NBD cannot notify clients of a smaller size.
 * @throws ControlError with code `busy`
 */
function checkShrinkAllowed(device: Device, next: DeviceSpec, { stack }: DeviceContext): void {
  const { name, connections, holder } = device;
  const live = device.definition.spec;
  if (next.sectors >= live.sectors) return;
  stack.checkNoneExpected(name, `shrink device ${name}`);
  const attached = stack.getAttachedPath(name);
  const blocker =
    (holder !== null && `${holder} uses it as a leg`) ||
    (attached !== undefined && `it is attached as ${attached}`) ||
    (connections > 0 && `clients are connected`);
  if (blocker === false) return;
  const sizes = `device ${name} from ${sectorsToBytes(live.sectors)} to ${sectorsToBytes(next.sectors)} bytes`;
  throw new ControlError('busy', `cannot shrink ${sizes} while ${blocker}`);
}
