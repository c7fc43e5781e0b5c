/**
 * The steps of the failover protocol on which safety depends. ../README.md states the rules and
 * explains why no acknowledged write is lost.
 *
 * The functions reach the API and dmiod only through `Ports`, so that the simulator runs the same
 * code as the agent. Any call of a port can fail and still take effect later. After an error, the
 * caller must therefore start the function again, and never repeat a single step.
 */
import type { CommandArgs } from '../../core/control/commands.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';
import type { Volume, VolumeStatus } from '../api/resources.ts';
import { DriverError } from './error.ts';
import {
  describeMissingLegs,
  isDisposable,
  isLegComplete,
  isRetired,
  parseLegId,
} from './volume.ts';

export interface Mirror extends Pick<DeviceStatus, 'epoch' | 'waitsFor' | 'legStatesToken'> {
  readonly legs: readonly Pick<LegStatus, 'leg' | 'state' | 'repairing'>[];
}

/** Returns the fields of the status to write, or undefined to write nothing. Can throw to refuse. */
export type StatusChange = (volume: Volume) => Partial<VolumeStatus> | undefined;

export interface Ports {
  readonly node: string;
  /** Applies `change` to the freshly read volume by compare-and-swap, and returns the result. */
  update(change: StatusChange): Promise<Volume>;
  readMirror(): Promise<Mirror | undefined>;
  /** Removes the local mirror with `force`, if there is one. */
  removeMirror(): Promise<void>;
  startMirror(volume: Volume, onPeerLoss: 'wait-for-fence' | 'continue'): Promise<void>;
  confirmFenced(args: Omit<CommandArgs<'confirm-fenced'>, 'name'>): Promise<void>;
  removeLeg(leg: string): Promise<void>;
}

/**
 * Makes this node the primary with a new epoch, and starts the mirror (rules 1 and 2).
 * @param prepare refuses by throwing, or returns further fields for the same write
 * @param minEpoch the time, which keeps takeovers working after a restore of etcd
 */
export async function takeOver(
  ports: Ports,
  minEpoch: number,
  prepare: StatusChange,
): Promise<Volume> {
  await ports.removeMirror();
  const volume = await ports.update((current) => {
    checkMayTakeOver(current, ports.node);
    const epoch = Math.max(current.status.epoch + 1, minEpoch);
    return { ...prepare(current), primary: ports.node, epoch };
  });
  await ports.startMirror(volume, 'wait-for-fence');
  return volume;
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

/** Applies `change` only if this node is still the primary with `epoch`. */
export function updateAsPrimary(
  ports: Ports,
  epoch: number | null,
  change: StatusChange,
): Promise<Volume> {
  return ports.update((volume) => {
    if (isPrimary(volume, ports.node, epoch)) return change(volume);
    throw new DriverError('ABORTED', `volume ${volume.metadata.name} has been taken over`);
  });
}

/** Returns true if the record names this node, and the epoch with which its mirror was started. */
export function isPrimary({ status }: Volume, node: string, epoch: number | null): boolean {
  return status.primary === node && status.epoch === epoch;
}

/** Returns true if the mirror's superblocks list the leg as in sync, whichever state is displayed. */
export function isInSync({ state, repairing }: Mirror['legs'][number]): boolean {
  return state === 'in-sync' || repairing === true;
}

/** Returns the in-sync legs of the mirror that may be listed. */
function getListableLegs({ status }: Volume, mirror: Mirror): string[] {
  const ids = mirror.legs.filter(isInSync).map(({ leg }) => parseLegId(leg));
  return ids.filter((id) => !isRetired(status, id)).sort();
}

/** Returns true if the mirror has no leg to list, or waits for a leg and has no listed one. */
export function isBlocked(volume: Volume, mirror: Mirror): boolean {
  const isListed = (id: string) => volume.status.inSync.includes(id);
  return !getListableLegs(volume, mirror).some(
    (id) => mirror.waitsFor.length === 0 || isListed(id),
  );
}

export function needsRecord(volume: Volume, mirror: Mirror): boolean {
  if (mirror.legStatesToken === null || isBlocked(volume, mirror)) return false;
  const isSame = String(getListableLegs(volume, mirror)) === String(volume.status.inSync);
  return mirror.waitsFor.length > 0 || !isSame || volume.status.lossAccepted;
}

/**
 * Lists the mirror's in-sync legs, and only then lets the mirror continue without the legs that it
 * waits for (rule 3). The caller must not start a second run while one is in progress.
 *
 * The list is written even if it is unchanged, because that makes any abandoned write fail. For
 * example, a request that lists B after its resync times out, and B is lost again. If the agent
 * confirmed the loss without a write, the request could still arrive and list the stale leg.
 */
export async function recordLegs(ports: Ports): Promise<void> {
  const mirror = await ports.readMirror();
  if (mirror === undefined || mirror.legStatesToken === null) return;
  await updateAsPrimary(ports, mirror.epoch, (volume) => {
    if (isBlocked(volume, mirror)) throw new DriverError('ABORTED', describeMissingLegs(volume));
    const inSync = getListableLegs(volume, mirror);
    const legs = { ...volume.status.legs };
    // After an accepted data loss, the other legs may hold writes that this mirror will never have.
    for (const [id, state] of Object.entries(legs))
      if (volume.status.lossAccepted && state === 'member') legs[id] = 'retired';
    for (const id of inSync) legs[id] = 'member';
    return { inSync, legs, lossAccepted: false };
  });
  if (mirror.waitsFor.length === 0) return;
  await ports.confirmFenced({ legs: [...mirror.waitsFor], ifToken: mirror.legStatesToken });
}

/** Returns true if a retiring leg has been replaced, or has never held the data. */
export function mayRetire({ spec, status }: Volume, id: string): boolean {
  if (status.legs[id] !== 'member') return status.legs[id] !== 'deleted';
  const others = spec.legs.filter((leg) => leg.retiring !== true && leg.id !== id);
  return others.length > 0 && others.every((leg) => isLegComplete(status, leg.id));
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
