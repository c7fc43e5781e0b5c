/**
 * Anybody may write to a leg: it is mounted for a look, checked by fsck, put back from a backup. No log of the mirror
 * knows of that, but the time of a file and the kernel's count of a disk do. They are noted when the mirror has written
 * there for the last time, of a leg that leaves and, at a stop, of all.
 *
 * | at a start                       | a leg in sync                                                       |
 * |----------------------------------|---------------------------------------------------------------------|
 * | nobody else has written to it, or| is the truth                                                        |
 * |   nothing tells                  |                                                                     |
 * | somebody has                     | is copied whole from those; if there are none it stays, and all     |
 * |                                  |   regions are compared: the first leg counts                        |
 *
 * After a kill nothing is on record of legs that were in: the log alone says where they may differ. Their times do not:
 * a copy or a repair writes to one leg only, and file systems make times durable much later than data.
 * Not found out: what is written after a kill; to an export; to a disk before a boot, or where it has other users.
 */
import { fsync as fsyncOf } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import type { Log } from '../../../core/base/ports.ts';
import { parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { DeviceRecord, DeviceRecordWriter, WriteStamp } from '../../state/device-record.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { readLegIdentity, type LegIdentity } from '../../legs/identity.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegContext } from '../manage/context.ts';
import { describeLegReason } from '../../../core/control/leg-text.ts';

const fsync = promisify(fsyncOf);

/** An operator who has failed a leg does not wait longer for its last requests. */
const IDLE_TIMEOUT_MS = 2000;
/** Of a device below that others could have. */
const UNTRACKED_STAMP: WriteStamp = { key: 'device', written: '' };

/** Of one running mirror: how each leg was when it came to rest, to tell later whether somebody has written to it. */
export class ExternalWriteDetector {
  /** What was at a path when its leg was added or, later, last closed; not what was refused there since. */
  private readonly lastIdentities = new Map<string, LegIdentity>();
  /** Of legs that are out, and were given nothing since. */
  private readonly idleIdentities = new Map<string, LegIdentity>();
  /** Since before this life of the device: what is there now is not as it was left. */
  private readonly stampsAtStart: Map<string, WriteStamp>;
  private readonly pendingStamps = new Map<string, Promise<void>>();
  private readonly context: LegContext;
  private readonly legs: OpenLegs;

  constructor(context: LegContext) {
    this.context = context;
    this.legs = context.getCurrentLegs;
    this.stampsAtStart = new Map(context.getCurrentLegs.writeStamps);
  }

  async onLegAdded(path: string): Promise<void> {
    const device = this.legs.devices.get(path);
    if (device !== undefined) this.lastIdentities.set(path, await readLegIdentity(device));
  }

  onLegRemoved(path: string): void {
    this.lastIdentities.delete(path);
    this.onLegActive(path);
  }

  /** It is written to again. */
  onLegActive(path: string): void {
    this.idleIdentities.delete(path);
    this.pendingStamps.delete(path);
    this.legs.writeStamps.delete(path);
    this.stampsAtStart.delete(path);
  }

  /** It was in until now. */
  onLegFailed(path: string): void {
    this.onLegActive(path);
    this.stampWhenIdle(path);
  }

  /** It is out: looked at as soon as all that it was given has ended. */
  stampWhenIdle(path: string): void {
    const device = this.legs.devices.get(path);
    this.idleIdentities.delete(path);
    // An export shows what it holds when it is opened again.
    if (device === undefined || device instanceof RemoteLeg) return;
    // The device may be going away, or the file system below be dead.
    const pending = this.takeStamp(path, device).catch(() => undefined);
    this.pendingStamps.set(path, pending);
  }

  private async takeStamp(path: string, device: FileDevice): Promise<void> {
    const isInactive = await this.context.runner.call('leg-at-rest', { leg: path });
    if (!isInactive || this.legs.devices.get(path) !== device) return;
    const current = await readWriteStamp(device);
    // A leg that comes back is opened anew.
    if (this.legs.devices.get(path) !== device || current === null) return;
    const before = this.stampsAtStart.get(path);
    this.idleIdentities.set(path, stampToIdentity(before ?? current));
    if (before !== undefined) return;
    this.legs.writeStamps.set(path, current);
    await this.context.saveRecord();
  }

  /** From now on who writes to the leg is found out, unless it still has something to end. */
  async waitForStamp(path: string): Promise<void> {
    await Promise.race([
      this.pendingStamps.get(path),
      sleep(IDLE_TIMEOUT_MS, undefined, { ref: false }),
    ]);
  }

  /** Closes a leg that is open; what is known of it from the time when it was. */
  async close(path: string): Promise<LegBaseline> {
    const device = this.legs.devices.get(path);
    const stamp = this.legs.writeStamps.get(path);
    const recorded = stamp === undefined ? undefined : stampToIdentity(stamp);
    if (device === undefined)
      return new LegBaseline(this.lastIdentities.get(path) ?? recorded, true);
    // The file system below may be dead: then nobody can tell what comes back in its place.
    const current = await readLegIdentity(device).catch(() => undefined);
    const rested = current === undefined ? undefined : (this.idleIdentities.get(path) ?? recorded);
    await this.legs.closeOne(path);
    const known = rested ?? current;
    if (known === undefined) this.lastIdentities.delete(path);
    else this.lastIdentities.set(path, known);
    return new LegBaseline(known, rested !== undefined);
  }
}

/** Those of the open legs to which somebody else has written since the record was made, or may have. */
export async function findExternallyWritten(
  { devices, stacked }: OpenLegs,
  { left = {} }: Pick<DeviceRecord, 'left'>,
): Promise<ReadonlySet<string>> {
  // A device below is on record only if it was anybody's.
  const written = new Set([...stacked.keys()].filter((path) => left[path] !== undefined));
  for (const [path, device] of devices) {
    const current = await readLegIdentity(device).catch(() => null);
    // Names may have changed places.
    const stamp = Object.values(left).find(({ key }) => key === current?.key);
    if (stamp !== undefined && stamp.written !== current?.written) written.add(path);
  }
  return written;
}

/**
 * At the start of a device, for legs that are out: keeps what tells that somebody has written to one since it left,
 * and what may tell it of one that is not there. The others are looked at anew. A device of this daemon that is not
 * there is anybody's when it comes, and nothing tells.
 */
export function restoreInactiveStamps(
  legs: OpenLegs,
  recorded: readonly LegRecord[],
  left: Readonly<Record<string, WriteStamp>> = {},
): void {
  for (const { path, state } of recorded) {
    const stamp = left[path];
    const isGone = !legs.isOpen(path);
    if (
      stamp !== undefined &&
      !isActiveState(state) &&
      (isGone || legs.externallyWritten.has(path))
    ) {
      legs.writeStamps.set(path, stamp);
    }
  }
  for (const path of legs.missing.keys()) {
    if (parseStackedDeviceName(path) !== undefined) legs.writeStamps.set(path, UNTRACKED_STAMP);
  }
}

/** For the log of a start: the status says it till the legs are equal. */
export function logExternalWrites(name: string, legs: readonly LegRecord[], log: Log): void {
  for (const { path: leg, reason } of legs) {
    if (reason?.code === 'modified-externally' || reason?.code === 'possibly-modified-externally') {
      log.warn({ device: name, leg }, describeLegReason(reason));
    }
  }
}

/** At a stop, when all that the legs were given has ended. Best effort: without it the next start believes them. */
export async function saveWriteStamps(
  legs: OpenLegs,
  recordWriter: DeviceRecordWriter,
): Promise<void> {
  for (const { path, state } of recordWriter.current.mirror?.legs ?? []) {
    const device = legs.devices.get(path);
    if (!isActiveState(state) || device === undefined || device instanceof RemoteLeg) continue;
    const stamp = await readWriteStamp(device).catch(() => null);
    if (stamp !== null) legs.writeStamps.set(path, stamp);
  }
  await recordWriter.save().catch(() => undefined);
}

/** How a leg is that the mirror writes to no more; null: nothing tells. */
async function readWriteStamp(device: FileDevice): Promise<WriteStamp | null> {
  // A file's time is made durable long after its data: a power cut would bring back an older one. On a dead disk it
  // may.
  if (device.canExtend) await fsync(device.fd).catch(() => undefined);
  const { key, written, isShared } = await readLegIdentity(device);
  // A disk counts what we gave it when it leaves the page cache, perhaps half a minute later.
  const isAllCounted = device.canExtend || device.isDirect;
  return isShared || !isAllCounted || key === null || written === null ? null : { key, written };
}

function stampToIdentity(stamp: WriteStamp): LegIdentity {
  return { ...stamp, isShared: false, sectors: 0 };
}

/** A leg as it was before it is opened again. */
export class LegBaseline {
  private readonly identity: LegIdentity | undefined;
  /** Somebody else may have written to it since. */
  private readonly wasUnlocked: boolean;

  constructor(identity: LegIdentity | undefined, wasUnlocked: boolean) {
    this.identity = identity;
    this.wasUnlocked = wasUnlocked;
  }

  isSameAs(current: LegIdentity): boolean {
    const { identity } = this;
    if (identity === undefined || identity.key === null || identity.key !== current.key)
      return false;
    if (current.sectors < identity.sectors) return false;
    return !this.wasUnlocked || (identity.written !== null && identity.written === current.written);
  }

  /** It is the same file or disk, for certain, and somebody has written to it. */
  wasWritten(current: LegIdentity): boolean {
    const { identity, wasUnlocked } = this;
    if (!wasUnlocked || identity === undefined) return false;
    if (identity.key === null || identity.key !== current.key) return false;
    return (
      identity.written !== null && current.written !== null && identity.written !== current.written
    );
  }
}
