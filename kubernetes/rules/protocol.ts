/**
 * The failover protocol (core/failover) with the Kubernetes API as its store, and the rule for retiring
 * a leg, which only the driver has. ../README.md states the driver's own rules.
 */
import * as core from '../../core/failover/protocol.ts';
import type { Volume, VolumeStatus } from '../api/resources.ts';
import { DriverError } from './error.ts';
import { isDisposable, isLegComplete, isRetired, isUnlistedMember, parseLegId } from './volume.ts';

export type StatusChange = core.StatusChange<Volume>;

export interface Ports extends core.Ports<Volume> {
  removeLeg(leg: string): Promise<void>;
}

const PROTOCOL = new core.FailoverProtocol<Volume>({
  toListable: ({ status }, legs) => legs.map(parseLegId).filter((id) => !isRetired(status, id)),
  onListed({ status }, inSync) {
    const legs = { ...status.legs };
    // After an accepted data loss, the other legs may hold writes that this mirror will never have.
    for (const [id, state] of Object.entries(legs))
      if (status.lossAccepted && state === 'member') legs[id] = 'retired';
    for (const id of inSync) legs[id] = 'member';
    return { legs, lossAccepted: false };
  },
  createDeposedError: ({ metadata }) =>
    new DriverError('ABORTED', `volume ${metadata.name} has been taken over`),
  createBlockedError: ({ metadata }) =>
    new DriverError('ABORTED', `the mirror of ${metadata.name} has no up-to-date leg`),
});

export const updateAsPrimary = PROTOCOL.updateAsPrimary.bind(PROTOCOL);
export const isBlocked = PROTOCOL.isBlocked.bind(PROTOCOL);
export const recordLegs = PROTOCOL.recordLegs.bind(PROTOCOL);

/** Runs the protocol's `takeOver`, unless `checkMayTakeOver` refuses. */
export function takeOver(ports: Ports, minEpoch: number, prepare: StatusChange): Promise<Volume> {
  return PROTOCOL.takeOver(ports, minEpoch, (volume) => {
    checkMayTakeOver(volume, ports.node);
    return prepare(volume);
  });
}

/** Throws if the volume is staged on another node, or is about to lose its legs. */
export function checkMayTakeOver(volume: Volume, node: string): void {
  const { metadata, status } = volume;
  if (isDisposable(volume))
    throw new DriverError('NOT_FOUND', `volume ${metadata.name} has been deleted`);
  if (!status.staged || status.primary === node) return;
  throw new DriverError(
    'FAILED_PRECONDITION',
    `volume ${metadata.name} is in use on node ${status.primary}. Stop the pods that use it there`,
  );
}

export function needsRecord(volume: Volume, mirror: core.Mirror): boolean {
  if (mirror.legStatesToken === null || isBlocked(volume, mirror)) return false;
  const isSame = String(PROTOCOL.getListableLegs(volume, mirror)) === String(volume.status.inSync);
  return mirror.waitsFor.length > 0 || !isSame || volume.status.lossAccepted;
}

/** Returns true if a retiring leg has been replaced, or has never held the data. */
export function mayRetire({ spec, status }: Volume, id: string): boolean {
  if (status.legs[id] !== 'member') return status.legs[id] !== 'deleted';
  const others = spec.legs.filter((leg) => leg.retiring !== true && leg.id !== id);
  return others.length > 0 && others.every((leg) => isLegComplete(status, leg.id));
}

/** Returns the change that has an unlisted leg replaced at once, while its file is kept. */
export function markDiverged({ status }: Volume, id: string): Partial<VolumeStatus> | undefined {
  if (!isUnlistedMember(status, id)) return undefined;
  return { legs: { ...status.legs, [id]: 'retired' }, diverged: [...status.diverged, id] };
}

/** Unlists a leg permanently, and only then removes it from the mirror (rule 5). */
export async function retireLeg(ports: Ports, id: string): Promise<void> {
  const mirror = await ports.readMirror();
  // A waiting mirror may have started from a stale leg, and must keep waiting for this one.
  if (mirror === undefined || mirror.legStatesToken === null || mirror.waitsFor.length > 0) return;
  const setState = (state: 'retired' | 'removed'): Promise<Volume> =>
    updateAsPrimary(ports, mirror.epoch, (volume) => {
      if (!mayRetire(volume, id)) throw new DriverError('ABORTED', `leg ${id} is still needed`);
      const { inSync, legs } = volume.status;
      return { inSync: inSync.filter((other) => other !== id), legs: { ...legs, [id]: state } };
    });
  await setState('retired');
  const leg = mirror.legs.find((item) => parseLegId(item.leg) === id);
  if (leg !== undefined) await ports.removeLeg(leg.leg);
  await setState('removed');
}
