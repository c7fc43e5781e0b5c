/**
 * Legs that are out come back: opened again, looked at, and taken by the set with what they lack.
 *
 *   a file or disk without metadata   the same inode or disk as before? then what it missed, else all
 *   one that carries metadata         says itself who it is and what it has lived through, also under
 *                                     another name (native-return.ts)
 *   `dm:NAME`                         what it carries counts; all of it, if others may have written there
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { ControlError } from '../../core/control/error.ts';
import { isExport, isLegUri, lowerNameOf } from '../../core/control/leg-name.ts';
import { assert } from '../../core/base/assert.ts';
import { bytesOfSectors } from '../../core/base/units.ts';
import type { BlockDevice } from '../../core/block/device.ts';
import type { LegMetadata } from '../../core/mirror/metadata/superblock.ts';
import type { LegHistory } from '../../core/mirror/durable/leg-history.ts';
import { isIn } from '../../core/mirror/leg.ts';
import { RemoteLeg } from '../remote/leg.ts';
import { NOTHING, type Detached, type LegFacts } from '../plane/leg-calls.ts';
import { identityOf, type LegIdentity } from '../legs/identity.ts';
import { refuseStranger } from '../legs/content.ts';
import { legInUse } from '../plane/leg-in-use.ts';
import { attached, UnrecordedLeg, orUnrecorded } from './unrecorded-leg.ts';
import {
  claimLeg,
  refuseAway,
  refuseMarked,
  strangeAt,
  takeLeg,
  type Marked,
} from './leg-marks.ts';
import type { LegWork } from './leg-work.ts';
import { metadataAt } from '../legs/metadata.ts';
import { makeRoomAs } from './metadata-room.ts';
import { refuseApart } from './native-return.ts';
import { isNowhere, wayFromNowhere } from './start-plan.ts';
import { FLUSH, orderBlock } from '../legs/lower-device.ts';
import type { LegDevice } from '../legs/open-leg.ts';
import { unmarkedMirrorOf } from '../plane/printed-table.ts';
import { StackedLeg } from '../legs/stack.ts';
import { isWiped } from '../legs/wiped.ts';
import { LeftLegs, type Before } from './written-by-others.ts';
import { shellWord } from '../../core/control/shell-word.ts';
import { isUnnamed, wayToUnnamed } from '../state/leg-keys.ts';
import { refuseTwins } from '../legs/names.ts';
import type { DeviceSnapshot } from '../plane/snapshot.ts';

/** Requests of a leg's earlier life get this long to end; an answer does not wait longer for them. */
export const DRAIN_MS = 5000;
/** What becomes of the content of a leg that is refused, and the way to it. */
export const OVERWRITTEN = 'it would be overwritten; --force does it';
const DRAIN_PAUSE_MS = 50;

/** Who takes a leg in again: the daemon by itself, an operator, or one who has said `--force`. */
export type TakenBy = 'itself' | 'operator' | 'force';

/** One at a time: `LegChanges` sees to that. */
export class LegReadds {
  readonly left: LeftLegs;
  /** What was known of a leg when the set last let go of its device. */
  private readonly detached = new Map<string, Detached>();
  private readonly work: LegWork;
  private readonly refuseObstacle: (path: string) => Promise<void>;

  /** `refuseObstacle`: throws where an operator has to do something first. */
  constructor(work: LegWork, refuseObstacle: (path: string) => Promise<void>) {
    this.work = work;
    this.refuseObstacle = refuseObstacle;
    this.left = new LeftLegs(work);
  }

  /** `create`: a leg file that is gone is made, and copied whole. */
  async readd(wanted: string, by: TakenBy, create: boolean): Promise<LegFacts> {
    const { legs, list } = this.work;
    const keys = new Map(legs.keys);
    try {
      const facts = await this.readdAny(wanted, by, create);
      await list?.renew();
      return facts;
    } catch (error) {
      // What was refused is not the leg: the record goes on knowing the one that was there.
      if (!(error instanceof UnrecordedLeg)) {
        legs.keys.clear();
        for (const [path, key] of keys) legs.keys.set(path, key);
      }
      throw error;
    }
  }

  /** An operator may have been faster, or is asked. */
  private async refuseOperators(path: string): Promise<void> {
    if (isUnnamed(this.work.legs.keys.get(path))) {
      throw new ControlError('busy', `leg ${path}: ${wayToUnnamed(this.work.name, path)}`);
    }
    const { legs } = await this.work.runner.call('snapshot', null);
    if (legs.find(({ leg }) => leg === path)?.failedByHand !== true) return;
    throw new ControlError('busy', `leg ${path} was failed by hand`);
  }

  private async readdAny(wanted: string, by: TakenBy, create: boolean): Promise<LegFacts> {
    const { name, runner, legs } = this.work;
    const force = by === 'force';
    const facts = await runner.call('leg-facts', { leg: wanted }).catch((error: unknown) => {
      if (isNoLeg(error)) return null;
      throw error;
    });
    if (facts === null) return this.readdMoved(wanted, force);
    if (isIn(facts.state)) return facts;
    const path = facts.leg;
    if (by === 'itself') await this.refuseOperators(path);
    if (isNowhere(path)) {
      throw new ControlError('no-leg', `leg ${path}: ${wayFromNowhere(name)}`);
    }
    const history = await runner.call('leg-history', { leg: path });
    if (lowerNameOf(path) !== undefined) return this.readdStacked(path, history, by);
    const key = legs.keys.get(path) ?? '';
    const detached = await this.detach(path);
    const before = await this.left.close(path);
    const device = await this.reopen(path, '--create makes it', detached, create);
    try {
      const now = await identityOf(device);
      // Metadata does not tell: who has mounted the leg, or checked it, has left that as it was.
      const isWritten = this.wasWritten(path, before, now);
      const found = history === null ? null : await this.metadataBy(path, device, history, force);
      const isSame =
        found === null
          ? before.isSameAs(now) && (await this.hasProof(device, detached))
          : found.kind === 'superblock' && !isWritten;
      const marked = found !== null || isSame ? [] : await this.strangeMarks(path, force);
      if (!isSame && !force) await this.refuseStranger(path, key);
      if (by === 'itself' && found?.kind !== 'superblock') {
        this.refuseOther(path, key, history === null);
      }
      // A new file in the place of the leg's may be as long as the device, and no longer.
      if (found?.kind === 'none') {
        await makeRoomAs(await mirrorOf(this.work), legs, path);
      }
      await takeLeg(this.work, marked, { path, leg: path, replaces: null, force });
      return await this.readdAs(path, device, found, isSame);
    } catch (error) {
      if (!(error instanceof UnrecordedLeg)) await legs.undoOne(path);
      throw error;
    }
  }

  /**
   * What a leg that carries metadata says of itself. Of an export it says whose the leg is, but not what it holds:
   * beside the leg, or with less behind it than was flushed.
   * @throws ControlError would-lose-data: it was started apart from the others
   */
  private async metadataBy(
    path: string,
    device: LegDevice,
    history: LegHistory,
    force: boolean,
  ): Promise<LegMetadata> {
    const told = await metadataOf(device, history);
    if (!force && told.kind === 'superblock') refuseApart(path, told.superblock, history);
    return isAsItWas(device) ? told : NO_METADATA;
  }

  /** A device of this daemon is not let go while it is out; but it may not have been there when the mirror started. */
  private async readdStacked(
    path: string,
    history: LegHistory | null,
    by: TakenBy,
  ): Promise<LegFacts> {
    const { legs, stack } = this.work;
    await this.refuseObstacle(path);
    const isWritten = legs.left.has(path);
    if (isWritten) this.warnOfWrites(path);
    const held = legs.stacked.get(path);
    if (held !== undefined) return this.readdHeld(held, history, { by, isWritten });
    const stacked = legs.hold(await StackedLeg.borrowLate(path, this.work, stack));
    try {
      return await this.readdHeld(stacked, history, { by, isWritten });
    } catch (error) {
      if (!(error instanceof UnrecordedLeg)) await legs.undoOne(path);
      throw error;
    }
  }

  /** What its device carries counts: that may have been given another table. `isWritten`: perhaps, by others. */
  private async readdHeld(
    { name: path, asLeg }: StackedLeg,
    history: LegHistory | null,
    how: { readonly by: TakenBy; readonly isWritten: boolean },
  ): Promise<LegFacts> {
    // Whatever else is to change waits for this.
    const looked = await Promise.race([
      this.lookBelow(path, history, how),
      sleep(DRAIN_MS, null, { ref: false }),
    ]);
    if (looked === null) {
      const seconds = DRAIN_MS / 1000;
      throw new ControlError(
        'busy',
        `leg ${path} has not answered for ${seconds} s; try again later`,
      );
    }
    const { found, marked } = looked;
    await takeLeg(this.work, marked, {
      path,
      leg: path,
      replaces: null,
      force: how.by === 'force',
    });
    const isSame = found !== null && !how.isWritten;
    const call = { leg: path, device: asLeg, isSame, found };
    return orUnrecorded(this.work.runner.call('re-add-leg', call));
  }

  /**
   * Changes nothing: it may go on when nobody waits for it any more.
   * @throws ControlError no-leg, would-lose-data, io
   */
  private async lookBelow(
    path: string,
    history: LegHistory | null,
    { by, isWritten }: { readonly by: TakenBy; readonly isWritten: boolean },
  ): Promise<{ readonly found: LegMetadata | null; readonly marked: readonly Marked[] }> {
    const device = this.work.legs.blockAt(path);
    assert(device !== undefined, 'a device below that nobody has borrowed');
    // What it may have lost the set has on record; until a FLUSH has failed for it, it does not answer.
    await new Promise<void>((ended) => {
      orderBlock(device, FLUSH, () => ended());
    });
    const found = history === null ? null : await metadataOf(device, history);
    if (found !== null) refuseAway(path, found);
    const marked = history === null ? await this.strangeMarks(path, by === 'force') : [];
    if (by !== 'force') {
      const isMarked = history !== null && found?.kind === 'superblock';
      if (isMarked) refuseApart(path, found.superblock, history);
      if (!isMarked || isWritten) await this.refuseStranger(path, '');
    }
    if (by === 'itself' && found !== null && found.kind !== 'superblock') {
      this.refuseOther(path, '', false);
    }
    return { found, marked };
  }

  /**
   * No leg is called so; but what is there may be one that is out and has another name now. Its
   * metadata says which.
   */
  private async readdMoved(path: string, force: boolean): Promise<LegFacts> {
    const { name, runner, list } = this.work;
    const stranger = new ControlError('no-leg', `device ${name} has no leg ${path}`);
    const { legs } = await mirrorOf(this.work);
    // What the command line hands on is absolute, or an address. A device is a leg by its name in the table alone.
    if (!path.startsWith('/') && !isExport(path)) throw stranger;
    await refuseTwins([...legs.filter(({ state }) => isIn(state)).map(({ leg }) => leg), path]);
    const device = await this.reopen(path, '').catch((error: unknown) => {
      throw isNoLeg(error) ? stranger : error;
    });
    try {
      const found = await metadataOf(device, null);
      const { setUuid, legUuid } = found.kind === 'superblock' ? found.superblock : NOBODY;
      const who = { setUuid, legUuid };
      let leg = await runner.call('leg-of-uuid', who);
      if (leg !== null && isIn(leg.facts.state)) {
        // It may have gone from where it was unnoticed: a write finds out.
        await runner.call('record-anew', null);
        leg = await runner.call('leg-of-uuid', who);
      }
      if (leg === null || found.kind !== 'superblock') throw stranger;
      const { facts, history } = leg;
      if (isIn(facts.state)) {
        throw new ControlError(
          'would-lose-data',
          `leg ${path} is a copy of leg ${facts.leg}, which is ${facts.state} in ${name}; leg add --force overwrites it`,
        );
      }
      if (!force) refuseApart(path, found.superblock, history);
      await claimLeg(this.work.legs, path, force);
      const { legUuid: uuid, deviceSectors } = found.superblock;
      await list?.add({ uuid, path, startSector: 0, deviceSectors });
      await this.detach(facts.leg);
      const before = await this.left.close(facts.leg);
      const isWritten = this.wasWritten(path, before, await identityOf(device));
      const taken = await this.readdAs(facts.leg, device, found, !isWritten, path);
      this.left.removed(facts.leg);
      return taken;
    } catch (error) {
      if (!(error instanceof UnrecordedLeg)) await this.work.legs.closeOne(path);
      throw error;
    }
  }

  private wasWritten(leg: string, before: Before, now: LegIdentity): boolean {
    const isWritten = before.wasWritten(now);
    if (isWritten) this.warnOfWrites(leg);
    return isWritten;
  }

  private warnOfWrites(leg: string): void {
    const has = lowerNameOf(leg) === undefined ? 'has' : 'may have';
    const what = `somebody ${has} written to the leg while it was out: it is copied whole`;
    this.work.environment.log.warn({ device: this.work.name, leg }, what);
  }

  /** `leg`: as the set calls it; `path`: as it is to be called. */
  private readdAs(
    leg: string,
    device: LegDevice,
    found: LegMetadata | null,
    isSame: boolean,
    path = leg,
  ): Promise<LegFacts> {
    const call = { leg, device: this.work.legs.openLegOf(path), isSame, found };
    return attached(this.work.legs, device, this.work.runner.call('re-add-leg', call));
  }

  private async detach(leg: string): Promise<Detached> {
    const endMs = performance.now() + DRAIN_MS;
    for (;;) {
      try {
        const found = await this.work.runner.call('detach-leg', { leg });
        // A try that was refused has taken it from the set: the next one must know it too. What was known of
        // an earlier life is worth nothing once the leg has had a device again: it may have been written.
        const detached = found ?? this.detached.get(leg) ?? NOTHING;
        this.detached.set(leg, detached);
        return detached;
      } catch (error) {
        const isBusy = error instanceof ControlError && error.code === 'busy';
        if (!isBusy || performance.now() > endMs) throw error;
        await sleep(DRAIN_PAUSE_MS);
      }
    }
  }

  /** `createHint`: see `OpenLegsOptions`. */
  private async reopen(
    path: string,
    createHint: string,
    detached: Partial<Detached> = {},
    create = false,
  ): Promise<LegDevice> {
    await this.refuseObstacle(path);
    const { tableLines, sizeBytes } = await this.work.runner.call('snapshot', null);
    const place = unmarkedMirrorOf(tableLines)?.legs.find((leg) => leg.path === path);
    return this.work.legs.openMore(path, {
      ...this.work.environment,
      upper: this.work.name,
      stack: null,
      readOnly: false,
      createBytes: create ? bytesOfSectors(place?.startSector ?? 0) + sizeBytes : null,
      createHint,
      mayBeMissing: false,
      ...detached,
    });
  }

  /**
   * An export has shown something that it must hold: address and size are no proof. Nor is it one that has come back
   * empty.
   */
  private async hasProof(device: LegDevice, { remembered }: Detached): Promise<boolean> {
    if (!(device instanceof RemoteLeg)) return true;
    return device.isAsItWas && remembered.length > 0 && !(await this.isWiped(device));
  }

  /** Names and sizes say little of an export: one that came back empty must be copied whole. */
  private async isWiped(device: RemoteLeg): Promise<boolean> {
    const { legs } = await mirrorOf(this.work);
    const member = legs.find(({ leg, state }) => state === 'in-sync' && !isLegUri(leg));
    return member === undefined || (await isWiped(device, member.leg));
  }

  /**
   * What has a leg's name now may be somebody's whose marks nobody here knows: it is not for the daemon to
   * overwrite it. `was`: the key of the leg. `byName`: what has no key is taken for the leg if that had none.
   * @throws ControlError would-lose-data
   */
  private refuseOther(path: string, was: string, byName: boolean): void {
    const is = this.work.legs.keys.get(path) ?? '';
    if (was === is && (is !== '' || byName)) return;
    const what = was === '' || is === '' ? 'may be' : 'is';
    const [device, leg] = [shellWord(this.work.name), shellWord(path)];
    throw new ControlError(
      'would-lose-data',
      `leg ${path} ${what} another file or disk than the leg that was there; ` +
        `dmio leg re-add ${device} ${leg} --force overwrites it, ` +
        `dmio leg replace ${device} ${leg} NEW goes on without it`,
    );
  }

  /** The leg in sync that one that comes back is held against. */
  private async member(): Promise<string | undefined> {
    const { legs } = await mirrorOf(this.work);
    return legs.find(({ state }) => state === 'in-sync')?.leg;
  }

  /** What it carries of another set. @throws ControlError would-lose-data: without `force` */
  private async strangeMarks(path: string, force: boolean): Promise<readonly Marked[]> {
    const marked = await strangeAt(this.work, path, await this.member());
    if (!force) refuseMarked(marked, [], OVERWRITTEN);
    return marked;
  }

  /** `was`: the leg's key before it was opened again. @throws ControlError would-lose-data */
  private async refuseStranger(path: string, was: string): Promise<void> {
    const { name, runner, legs } = this.work;
    const member = await this.member();
    if (member === undefined) throw new ControlError('busy', `${name} has no leg in sync now`);
    const device = legs.blockAt(member);
    assert(device !== undefined, 'a leg in sync that is not open');
    const ours = legInUse(runner, member, device);
    // People name exports, so the name tells; the kernel numbers disks anew: that of one without a key does not.
    const isSame = isLegUri(path) || (was !== '' && was === legs.keys.get(path));
    await refuseStranger(legs, path, ours, { isSame, remedy: OVERWRITTEN });
  }
}

const NO_METADATA: LegMetadata = { kind: 'none' };

/** It may have grown while it was out. */
async function metadataOf(device: BlockDevice, history: LegHistory | null): Promise<LegMetadata> {
  const sought = { device, knownSectors: history?.deviceSectors };
  const [found = NO_METADATA] = await metadataAt([sought]);
  return found;
}

/** A server was asked for what it had when its leg was let go, as far as that is known, and has it still. */
function isAsItWas(device: LegDevice): boolean {
  return !(device instanceof RemoteLeg) || device.isAsItWas;
}

function isNoLeg(error: unknown): boolean {
  return error instanceof ControlError && error.code === 'no-leg';
}

/** No leg has these. */
const NOBODY = { setUuid: '', legUuid: '' };

/** @throws ControlError unsupported: it is no mirror */
export async function mirrorOf({
  name,
  runner,
}: Pick<LegWork, 'name' | 'runner'>): Promise<DeviceSnapshot> {
  const snapshot = await runner.call('snapshot', null);
  if (snapshot.regions !== null) return snapshot;
  throw new ControlError('unsupported', `device ${name} is no mirror, it has no legs`);
}
