/** The destination's side of a move: starts a forwarder, and inspects the legs while the source still serves them. */
import { ControlError } from '../../../core/control/error.ts';
import type { GivenOptions } from '../../../core/control/options.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import { describeError } from '../../host/os/system-error.ts';
import type { ProposedPlan } from '../../engine/running-device/mirror-plan.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { createWriter } from '../../legs/writer.ts';
import type { DeviceDefinition, RecordedWriter } from '../../state/device-record.ts';
import { listExcludedInputs } from '../start-plan/plan.ts';
import { openMirror, planPresentLegs, type OpenedMirror } from '../startup/assemble.ts';
import type { DeviceContext } from '../context.ts';
import type { Device } from '../device.ts';
import { openNoLegs, type Forwarding } from '../forwarding.ts';
import { activateDevice } from '../startup/activate.ts';

/** Returns the reason why a host whose right to write has been revoked cannot serve the volume. */
export function createRevokedError(name: string, host: string): ControlError {
  return new ControlError(
    'busy',
    `host ${host} still has clients from before it was declared lost, and their writes would damage the data. ` +
      `Stop them first. To list them, run on ${host}: dmio clients ${shellQuote(name)}`,
  );
}

/**
 * Starts a device that forwards its clients.
 * @param former the identity of the failed mirror whose record the forwarder replaces, if any
 */
export async function startForwarder(
  definition: DeviceDefinition,
  context: DeviceContext,
  former?: RecordedWriter,
): Promise<Device> {
  const legs = await openNoLegs(definition.name, context, createWriter(former));
  const persistMode = former === undefined ? 'new' : 'required';
  return activateDevice({ definition, legs, plan: null, persistMode }, context);
}

/**
 * Opens the legs of a forwarder's mirror, and checks that their servers would accept a claim.
 *
 * Every leg that the source uses must be usable. A takeover could start without such a leg, but
 * would suspend I/O until an operator has confirmed the fencing.
 * @param getEpoch returns the epoch of the claim, given the epochs of the legs' owners
 * @throws ControlError, in which case the legs are closed and their owner is undisturbed
 */
export async function inspectLegs(
  { record, sender }: Forwarding,
  options: GivenOptions,
  getEpoch: (ownerEpochs: readonly number[]) => number,
  context: DeviceContext,
): Promise<OpenedMirror> {
  const paths = record.legs;
  const writer = createWriter({ id: sender.id, number: record.epoch });
  // `force` leaves out the failed legs that are unusable. The active legs are checked below.
  const opened = await openMirror(paths, { force: true, options, writer, isMove: true }, context);
  const { legs, plan } = opened;
  try {
    if (plan.assembly.authoritative.mirrorUuid !== record.mirrorUuid)
      throw new ControlError(
        'bad-leg',
        `on this host, ${paths.join(' and ')} belong to another mirror`,
      );
    requireActiveLegs(plan, legs);
    const absentCount = legs.suspects.size;
    await legs.checkTakeover(getEpoch(legs.ownerEpochs));
    if (legs.suspects.size === absentCount) return opened;
    requireActiveLegs(plan, legs);
    return { ...opened, plan: await planPresentLegs(opened, null) };
  } catch (error) {
    await legs.close();
    throw error;
  }
}

/** @throws ControlError with code `not-movable` if a leg that the source uses is absent or unusable */
function requireActiveLegs(plan: ProposedPlan, legs: OpenLegs): void {
  const absent = plan.legs.find(
    ({ entry, state, path }) =>
      isActiveState(entry.state) && (state === 'missing' || !legs.isOpen(path)),
  );
  if (absent === undefined) return;
  const excluded = listExcludedInputs(plan).map(({ reason }) => reason);
  const reasons = [...legs.missing.values(), ...excluded].map((reason) => ` (${reason})`).join('');
  throw new ControlError('not-movable', `this host cannot use leg ${absent.entry.name}${reasons}`);
}

/**
 * Reserves the space that this host needs to record the mirror, so that a filesystem
 * that fills up afterward cannot prevent the start. The caller deletes the mirror state file if the move fails.
 * @throws ControlError with code `not-movable`
 */
export async function reserveStateSpace(
  { recordWriter }: Device,
  { plan }: OpenedMirror,
  { store }: DeviceContext,
): Promise<void> {
  try {
    await store.stateFiles.create(plan.assembly.authoritative);
    // This also renews the spare file of the record.
    await recordWriter.commit();
  } catch (error) {
    throw new ControlError(
      'not-movable',
      `${describeError(error)}. Repair the state directory of this host, or free some space there`,
    );
  }
}
