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
import { lowerNameOf } from '../../../core/control/leg-name.ts';
import { isIn } from '../../../core/mirror/legs/leg.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { DeviceRecord, DeviceRecorder, LegRest } from '../../state/device-record.ts';
import type { FileDevice } from '../../fsio/file-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { identityOf, type LegIdentity } from '../../legs/identity.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { LegWork } from '../manage/context.ts';
import { describeLegReason } from '../../../core/control/leg-text.ts';

const fsync = promisify(fsyncOf);

/** An operator who has failed a leg does not wait longer for its last requests. */
const REST_MS = 2000;
/** Of a device below that others could have. */
const ANYBODYS: LegRest = { key: 'device', written: '' };

/** Of one running mirror: how each leg was when it came to rest, to tell later whether somebody has written to it. */
export class OutsideWrites {
  /** What was at a path when its leg was added or, later, last closed; not what was refused there since. */
  private readonly known = new Map<string, LegIdentity>();
  /** Of legs that are out, and were given nothing since. */
  private readonly rested = new Map<string, LegIdentity>();
  /** Since before this life of the device: what is there now is not as it was left. */
  private readonly written: Map<string, LegRest>;
  private readonly looks = new Map<string, Promise<void>>();
  private readonly work: LegWork;
  private readonly legs: OpenLegs;

  constructor(work: LegWork) {
    this.work = work;
    this.legs = work.legs;
    this.written = new Map(work.legs.rests);
  }

  async added(path: string): Promise<void> {
    const device = this.legs.devices.get(path);
    if (device !== undefined) this.known.set(path, await identityOf(device));
  }

  removed(path: string): void {
    this.known.delete(path);
    this.back(path);
  }

  /** It is written to again. */
  back(path: string): void {
    this.rested.delete(path);
    this.looks.delete(path);
    this.legs.rests.delete(path);
    this.written.delete(path);
  }

  /** It was in until now. */
  leaves(path: string): void {
    this.back(path);
    this.noteRest(path);
  }

  /** It is out: looked at as soon as all that it was given has ended. */
  noteRest(path: string): void {
    const device = this.legs.devices.get(path);
    this.rested.delete(path);
    // An export shows what it holds when it is opened again.
    if (device === undefined || device instanceof RemoteLeg) return;
    // The device may be going away, or the file system below be dead.
    const look = this.look(path, device).catch(() => undefined);
    this.looks.set(path, look);
  }

  private async look(path: string, device: FileDevice): Promise<void> {
    const isOut = await this.work.runner.call('leg-at-rest', { leg: path });
    if (!isOut || this.legs.devices.get(path) !== device) return;
    const now = await restOf(device);
    // A leg that comes back is opened anew.
    if (this.legs.devices.get(path) !== device || now === null) return;
    const before = this.written.get(path);
    this.rested.set(path, identityOfRest(before ?? now));
    if (before !== undefined) return;
    this.legs.rests.set(path, now);
    await this.work.record();
  }

  /** From now on who writes to the leg is found out, unless it still has something to end. */
  async atRest(path: string): Promise<void> {
    await Promise.race([this.looks.get(path), sleep(REST_MS, undefined, { ref: false })]);
  }

  /** Closes a leg that is open; what is known of it from the time when it was. */
  async close(path: string): Promise<Before> {
    const device = this.legs.devices.get(path);
    const left = this.legs.rests.get(path);
    const recorded = left === undefined ? undefined : identityOfRest(left);
    if (device === undefined) return new Before(this.known.get(path) ?? recorded, true);
    // The file system below may be dead: then nobody can tell what comes back in its place.
    const now = await identityOf(device).catch(() => undefined);
    const rested = now === undefined ? undefined : (this.rested.get(path) ?? recorded);
    await this.legs.closeOne(path);
    const known = rested ?? now;
    if (known === undefined) this.known.delete(path);
    else this.known.set(path, known);
    return new Before(known, rested !== undefined);
  }
}

/** Those of the open legs to which somebody else has written since the record was made, or may have. */
export async function writtenByOthers(
  { devices, stacked }: OpenLegs,
  { left = {} }: Pick<DeviceRecord, 'left'>,
): Promise<ReadonlySet<string>> {
  // A device below is on record only if it was anybody's.
  const written = new Set([...stacked.keys()].filter((path) => left[path] !== undefined));
  for (const [path, device] of devices) {
    const now = await identityOf(device).catch(() => null);
    // Names may have changed places.
    const rest = Object.values(left).find(({ key }) => key === now?.key);
    if (rest !== undefined && rest.written !== now?.written) written.add(path);
  }
  return written;
}

/**
 * At the start of a device, for legs that are out: keeps what tells that somebody has written to one since it left,
 * and what may tell it of one that is not there. The others are looked at anew. A device of this daemon that is not
 * there is anybody's when it comes, and nothing tells.
 */
export function keepOfOut(
  legs: OpenLegs,
  recorded: readonly LegRecord[],
  left: Readonly<Record<string, LegRest>> = {},
): void {
  for (const { path, state } of recorded) {
    const rest = left[path];
    const isGone = !legs.isOpen(path);
    if (rest !== undefined && !isIn(state) && (isGone || legs.written.has(path))) {
      legs.rests.set(path, rest);
    }
  }
  for (const path of legs.missing.keys()) {
    if (lowerNameOf(path) !== undefined) legs.rests.set(path, ANYBODYS);
  }
}

/** For the log of a start: the status says it till the legs are equal. */
export function tellWritten(name: string, legs: readonly LegRecord[], log: Log): void {
  for (const { path: leg, reason } of legs) {
    if (reason?.code === 'modified-externally' || reason?.code === 'possibly-modified-externally') {
      log.warn({ device: name, leg }, describeLegReason(reason));
    }
  }
}

/** At a stop, when all that the legs were given has ended. Best effort: without it the next start believes them. */
export async function recordRests(legs: OpenLegs, recorder: DeviceRecorder): Promise<void> {
  for (const { path, state } of recorder.current.mirror?.legs ?? []) {
    const device = legs.devices.get(path);
    if (!isIn(state) || device === undefined || device instanceof RemoteLeg) continue;
    const rest = await restOf(device).catch(() => null);
    if (rest !== null) legs.rests.set(path, rest);
  }
  await recorder.saved().catch(() => undefined);
}

/** How a leg is that the mirror writes to no more; null: nothing tells. */
async function restOf(device: FileDevice): Promise<LegRest | null> {
  // A file's time is made durable long after its data: a power cut would bring back an older one. On a dead disk it
  // may.
  if (device.canExtend) await fsync(device.fd).catch(() => undefined);
  const { key, written, isShared } = await identityOf(device);
  // A disk counts what we gave it when it leaves the page cache, perhaps half a minute later.
  const isAllCounted = device.canExtend || device.isDirect;
  return isShared || !isAllCounted || key === null || written === null ? null : { key, written };
}

function identityOfRest(rest: LegRest): LegIdentity {
  return { ...rest, isShared: false, sectors: 0 };
}

/** A leg as it was before it is opened again. */
export class Before {
  private readonly identity: LegIdentity | undefined;
  /** Somebody else may have written to it since. */
  private readonly wasFree: boolean;

  constructor(identity: LegIdentity | undefined, wasFree: boolean) {
    this.identity = identity;
    this.wasFree = wasFree;
  }

  isSameAs(now: LegIdentity): boolean {
    const { identity } = this;
    if (identity === undefined || identity.key === null || identity.key !== now.key) return false;
    if (now.sectors < identity.sectors) return false;
    return !this.wasFree || (identity.written !== null && identity.written === now.written);
  }

  /** It is the same file or disk, for certain, and somebody has written to it. */
  wasWritten(now: LegIdentity): boolean {
    const { identity, wasFree } = this;
    if (!wasFree || identity === undefined) return false;
    if (identity.key === null || identity.key !== now.key) return false;
    return identity.written !== null && now.written !== null && identity.written !== now.written;
  }
}
