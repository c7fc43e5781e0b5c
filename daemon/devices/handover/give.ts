/**
 * The source's side of a move: checks that the mirror can move, and replaces it by a forwarder.
 *
 * The only durable step is the replacement of the device record, which is the grant. A daemon that
 * is killed earlier starts the mirror again, and one that is killed later starts as a forwarder.
 *
 * A host that is shutting down grants the mirror even if it cannot replace the record. When it returns,
 * the servers of the legs refuse its epoch, and it becomes a forwarder as after a failover (demotion.ts).
 */
import { errnoName } from '../../../core/base/errno.ts';
import { ControlError } from '../../../core/control/error.ts';
import { withDefaults } from '../../../core/control/options.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { describeMounts } from '../../../core/control/snapshots.ts';
import { BACKUP_LABEL } from '../../../core/control/transfers.ts';
import { parsePeerUri } from '../../../core/nbd/uri.ts';
import { isActiveState } from '../../../core/mirror/legs/leg-state.ts';
import { describeError } from '../../host/os/system-error.ts';
import { HANG_MS } from '../../state/cache.ts';
import type { DeviceDefinition } from '../../state/device-record.ts';
import { isUnconfirmedKey } from '../../state/leg-keys.ts';
import type { DeviceContext } from '../context.ts';
import { Device } from '../device.ts';
import { defineForwarder, openNoLegs } from '../forwarding.ts';
import { ask, type PeerRequest, type ServingState } from '../peers/messages.ts';
import { listGrownLegs } from '../../legs/grown-legs.ts';

/** @throws ControlError if the mirror cannot move now, with the remedy for this host */
async function checkMovable(device: Device, { daemon }: DeviceContext): Promise<void> {
  const { name, definition, exported, currentLegs } = device;
  const quoted = shellQuote(name);
  await device.runner.call('check-not-awaiting-peer', null);
  const { legs, state, reason } = await device.status(null, 0);
  const store = await device.runner.call('snapshot-status', null);
  const mounts = await device.runner.call('snapshot-mounts', null);
  const active = legs.filter((leg) => isActiveState(leg.state)).map(({ leg }) => leg);
  const local = active.find((leg) => parsePeerUri(leg) === null);
  const permanent =
    (currentLegs.writer.isEpochFixed === true &&
      'it was assembled with --epoch, so a cluster manager must move it') ||
    (definition.readOnly && 'it is read-only') ||
    (local !== undefined &&
      `leg ${local} is not on a peer. Replace it with a leg of the form peer://HOST/NAME`) ||
    (withDefaults(definition.options).onPeerLoss === 'continue' &&
      `it would continue after the loss of a leg, so two hosts could run it. Run there: dmio set ${quoted} --on-peer-loss wait-for-fence`);
  if (permanent !== false) throw new ControlError('not-movable', permanent);
  const isBackedUp = store?.checkpoints.some(
    ({ kind, label }) => kind === 'snapshot' && label === BACKUP_LABEL,
  );
  const blocker =
    (device.state.kind !== 'active' && `it is suspended. Run there: dmio resume ${quoted}`) ||
    ((device.isReceiving || (store?.intent ?? null) !== null) &&
      'a restore, replication or rollback has not finished') ||
    ((state === 'failed' || state === 'starting') && `it is not serving I/O: ${reason ?? state}`) ||
    (isBackedUp === true && 'a backup is running. Try again when it has finished') ||
    (mounts.length > 0 && `${describeMounts(name, mounts)}. Unmount it there`) ||
    ((exported.snapshots?.connections ?? 0) > 0 &&
      `clients are reading its snapshots. To list them, run there: dmio clients ${quoted}`) ||
    (daemon.isReserved(name) && 'it is a leg of another device') ||
    (listGrownLegs(device).length > 0 &&
      `a resize has not finished. Run there: dmio resize ${quoted}`);
  if (blocker !== false) throw new ControlError('busy', blocker);
}

/** Returns the legs that another host needs, without a call to the I/O thread, which may be blocked. */
export function listPeerLegs({ recordWriter, currentLegs }: Device): string[] {
  return recordWriter.legPaths.filter(
    (leg) => parsePeerUri(leg) !== null && !isUnconfirmedKey(currentLegs.keys.get(leg)),
  );
}

/**
 * Answers `check`, without disturbing any client.
 * @throws ControlError if the mirror cannot move, or if this host could not forward to the destination
 */
export async function offerMirror(
  device: Device,
  { host }: PeerRequest<'check'>,
  isLeaving: boolean,
  context: DeviceContext,
): Promise<void> {
  await checkMovable(device, context);
  if (!isLeaving) await context.store.checkWritable('record the move', HANG_MS);
  await ask({ host, name: device.name }, { action: 'identify' }).catch((error: unknown) => {
    const reason = describeError(error);
    throw new ControlError('not-movable', `it could not forward its clients afterward: ${reason}`);
  });
}

/**
 * Pauses the clients, flushes the mirror, and records the grant. Returns the definition of the
 * forwarder. The caller must hold the name lock, and must call `becomeForwarder` next.
 * @throws ControlError, in which case the mirror serves its clients as before
 */
export function grantMirror(
  device: Device,
  state: ServingState,
  request: PeerRequest<'give'>,
  isLeaving: boolean,
  context: DeviceContext,
): Promise<DeviceDefinition> {
  const { runner, recordWriter } = device;
  return device.legManager.runExclusive(async () => {
    await checkMovable(device, context);
    if (listPeerLegs(device).join('\n') !== request.legs.join('\n'))
      throw new ControlError('busy', 'its legs have just changed. Try again');
    const { id, host, epoch, legs } = request;
    const next = {
      ...device.definition,
      ...defineForwarder(device.name, { ...state, id, host, epoch, legs }),
    };
    try {
      await runner.call('hold-clients', null);
      await runner.call('suspend', { flush: true });
      const grant = { definition: next, legs: [] };
      // If a failed write cannot be undone, a crash may complete the move, which is safe.
      await (isLeaving ? recordWriter.save(grant) : recordWriter.commit(grant));
    } catch (error) {
      await runner.call('release-clients', null);
      throw error;
    }
    // This refuses the leg commands that are queued behind the present one.
    void device.stopLegChanges();
    return next;
  });
}

/** Stops a mirror that another host now owns, closes its legs, and returns the forwarder that inherits its clients. */
export async function becomeForwarder(
  device: Device,
  definition: DeviceDefinition,
  context: DeviceContext,
): Promise<Device> {
  const { name, runner, exported, recordWriter, currentLegs, log } = device;
  await device.stopLegChanges();
  const errno = await runner.call('stop-mirror', null);
  // The data is durable already. The destination finds what it would find after a crash.
  if (errno !== 0 && device.state.kind !== 'taken-over')
    log.warn({ device: name, why: errnoName(errno) }, 'the mirror did not stop cleanly');
  // The legs stay claimed, so that they are read-only for other clients until the destination has them.
  await currentLegs.close();
  const legs = await openNoLegs(name, context, currentLegs.writer);
  await runner.replace({ definition, legs, plan: null });
  // The next start of the daemon deletes a leftover state file, and the next move replaces it.
  // A record that could not be replaced still needs the file.
  if (recordWriter.writeError === null) {
    await context.store.stateFiles.remove(device.definition.mirrorUuid).catch((error: unknown) => {
      log.warn({ device: name, why: describeError(error) }, 'cannot delete the mirror state file');
    });
  }
  return new Device({ definition, exported, runner, legs, recordWriter }, context);
}
