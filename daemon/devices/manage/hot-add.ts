/**
 * The one way into a mirror that runs: for a leg that is new, comes back, or is found under another name.
 *
 *   obstacle -> open, lock -> who is it? (probe.ts) -> resync-decision.ts -> content, if it is overwritten -> room for
 *   metadata -> its server and older records give it up -> device file -> the set takes it
 *
 * A refusal leaves all as it was. One at a time: `LegChanges` sees to that.
 */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../../core/base/assert.ts';
import { bytesOfSectors } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, lowerNameOf } from '../../../core/control/leg-name.ts';
import { shellWord } from '../../../core/control/shell-quote.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { refuseForeignContent, refuseStranger } from '../../legs/content.ts';
import { eraseLegs } from '../../legs/metadata.ts';
import { StackedLeg } from '../../legs/stack.ts';
import type { Detached, LegFacts } from '../../runtime/rpc-legs.ts';
import { legInUse } from '../../runtime/leg-proxy.ts';
import { unmarkedMirrorOf } from '../../table/print.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { DRAIN_MS, FormerLegs, type Former } from './detached-legs.ts';
import { whichLeg, refuseSecondName, sightingOf } from './probe.ts';
import { judge, OVERWRITTEN, type TakenBy } from './resync-decision.ts';
import { markedOf, refuseMarked, strangeAt, type Marked } from '../checks/foreign-metadata.ts';
import { mirrorOf, type LegWork } from './context.ts';
import { makeRoomAs } from '../create/reserve-metadata.ts';
import type { OutsideWrites } from '../checks/external-writes.ts';
import type { LegKey } from '../../state/leg-keys.ts';

export interface Wish {
  readonly path: string;
  readonly by: TakenBy;
  /** A leg file that is not there is made. */
  readonly create: boolean;
  /** `back`: a leg that is out has this path. `moved`: none has, but what is there may be one. */
  readonly as: 'back' | 'moved' | NewLeg;
}

interface NewLeg {
  readonly writeMostly: boolean;
  /** As the set calls the leg that leaves when this one is in sync. */
  readonly replaces: string | null;
}

/** What is at the path, and may be taken. */
interface Accepted {
  /** As the set calls it; null: it is new. */
  readonly leg: string | null;
  /** It lacks only what it has missed, unless the set finds otherwise by `found`. */
  readonly isSame: boolean;
  /** Null: it is new, or legs of this mirror carry no metadata. */
  readonly found: LegMetadata | null;
  /** Metadata of another set, to be erased. */
  readonly marked: readonly Marked[];
}

/** The record could not be written: the set has the device, and gives it back when it may be closed. */
export class UnrecordedLeg extends ControlError {}

export class Admissions {
  private readonly work: LegWork;
  private readonly outsideWrites: OutsideWrites;
  private readonly formers: FormerLegs;
  private readonly obstacleAt: (path: string) => Promise<string | null>;

  /** `obstacleAt`: what an operator has to do first; null: nothing. */
  constructor(work: LegWork, outsideWrites: OutsideWrites, obstacleAt: Admissions['obstacleAt']) {
    this.work = work;
    this.outsideWrites = outsideWrites;
    this.formers = new FormerLegs(work, outsideWrites);
    this.obstacleAt = obstacleAt;
  }

  /** @throws ControlError no-leg, bad-leg, busy, exists, would-lose-data, taken-over, io; UnrecordedLeg */
  async admit(wish: Wish): Promise<LegFacts> {
    const { legs } = this.work;
    const { path } = wish;
    const obstacle = await this.obstacleAt(path);
    if (obstacle !== null) throw new ControlError('busy', obstacle);
    const keys = new Map(legs.keys);
    const former = wish.as === 'back' ? await this.formers.letGo(path) : null;
    // A device of this daemon is not let go while it is out.
    const isKept = legs.stacked.has(path);
    if (!isKept) await this.open(wish, former?.detached);
    try {
      return await this.take(wish, await inTime(path, this.accept(wish, former)));
    } catch (error) {
      if (error instanceof UnrecordedLeg) throw error;
      if (!isKept) await legs.undoOne(path);
      // What was refused is not the leg: the record goes on knowing the one that was there.
      legs.keys.clear();
      for (const [leg, key] of keys) legs.keys.set(leg, key);
      throw error;
    }
  }

  private async open({ path, create, as }: Wish, detached?: Detached): Promise<void> {
    const { name, legs, stack, environment } = this.work;
    if (lowerNameOf(path) !== undefined) {
      legs.hold(await StackedLeg.borrowLate(path, this.work, stack));
      return;
    }
    const { tableLines, sizeBytes } = await mirrorOf(this.work);
    const place = unmarkedMirrorOf(tableLines)?.legs.find((leg) => leg.path === path);
    await legs.openMore(path, {
      ...environment,
      upper: name,
      stack: null,
      readOnly: false,
      createBytes: create ? bytesOfSectors(place?.startSector ?? 0) + sizeBytes : null,
      createHint: as === 'moved' ? '' : 'to create it, use --create',
      mayBeMissing: false,
      ...detached,
    });
  }

  /** Writes nothing to the leg. */
  private async accept({ path, by, as }: Wish, known: Former | null): Promise<Accepted> {
    const { work } = this;
    const force = by === 'force';
    if (typeof as === 'object') {
      const marked = await markedOf(work.legs, [path]);
      await refuseSecondName(work, path, marked);
      if (!force) refuseMarked(marked, [], OVERWRITTEN);
      if (!force) await refuseForeignContent(work.legs, [path], OVERWRITTEN);
      return { leg: null, isSame: false, found: null, marked };
    }
    const former = known ?? (await this.formers.letGo(await whichLeg(work, path)));
    const sighting = await sightingOf(work, path, former);
    const { leg, key } = former;
    const { found } = sighting;
    const verdict = judge(path, sighting, force);
    if (verdict === 'same') return { leg, isSame: true, found, marked: [] };
    const marked = found === null ? await strangeAt(work, path, await this.member()) : [];
    if (!force) refuseMarked(marked, [], OVERWRITTEN);
    if (!force) await this.refuseContent(path, key);
    if (verdict !== 'changed' && by === 'itself') throw onlyByOperator(work.name, path, verdict);
    return { leg, isSame: false, found, marked };
  }

  /** The leg in sync that one that comes back is held against. */
  private async member(): Promise<string | undefined> {
    const { legs } = await mirrorOf(this.work);
    return legs.find(({ state }) => state === 'in-sync')?.leg;
  }

  /** `was`: the leg's key before it was opened again. @throws ControlError would-lose-data */
  private async refuseContent(path: string, was: LegKey): Promise<void> {
    const { name, runner, legs } = this.work;
    const member = await this.member();
    if (member === undefined)
      throw new ControlError('busy', `device ${name} currently has no in-sync leg`);
    const device = legs.blockAt(member);
    assert(device !== undefined, 'an in-sync leg is not open');
    const ours = legInUse(runner, member, device);
    // People name exports, so the name tells; the kernel numbers disks anew: that of one without a key does not.
    const isSame = isLegUri(path) || (was !== '' && was === legs.keys.get(path));
    await refuseStranger(legs, path, ours, { isSame, remedy: OVERWRITTEN });
  }

  /** From here on the leg is changed: first all that the set could refuse. */
  private async take(wish: Wish, accepted: Accepted): Promise<LegFacts> {
    const { runner, legs, noteTaken, list } = this.work;
    const { path, by, as } = wish;
    const { leg, found, marked } = accepted;
    // A new file in the place of the leg's may be as long as the device, and no longer.
    if (leg === null || found?.kind === 'none') {
      await makeRoomAs(await mirrorOf(this.work), legs, path);
    }
    const block = legs.blockAt(path);
    assert(block !== undefined, 'the new leg is not open');
    const device = { name: block.name, sectors: block.sectors, limits: block.limits };
    const replaces = typeof as === 'object' ? as.replaces : null;
    await runner.call('check-leg', { leg, replaces, device });
    await this.claim(path, leg === null || by === 'force');
    await eraseLegs(marked);
    await noteTaken(new Map([[path, legs.keys.get(path) ?? '']]));
    try {
      const facts = await this.handToSet(wish, accepted, block.sectors);
      await list?.renew();
      return facts;
    } catch (error) {
      // One that the set has stays listed until it is given back.
      if (!(error instanceof UnrecordedLeg)) await list?.renew();
      throw error;
    }
  }

  /** @throws ControlError taken-over, busy */
  private async claim(path: string, force: boolean): Promise<void> {
    const { legs } = this.work;
    const device = legs.devices.get(path);
    const owner = device instanceof RemoteLeg ? device.owner : null;
    await legs.claim(path, force);
    if (force || owner?.isConnected !== true || owner.id === legs.writer.id) return;
    // It may have written there since we looked.
    const taken = `leg ${path} was just taken over from host ${owner.host}, which may have written to it`;
    throw new ControlError('busy', `${taken}. Run the command again`);
  }

  /** The device file lists it first. */
  private async handToSet(
    { path, as }: Wish,
    { leg, isSame, found }: Accepted,
    sectors: number,
  ): Promise<LegFacts> {
    const { runner, legs, list } = this.work;
    if (typeof as === 'object') {
      const uuid = randomUUID();
      await this.outsideWrites.added(path);
      await list?.add({ uuid, path, startSector: 0, deviceSectors: sectors });
      return this.told(path, runner.call('add-leg', { ...as, uuid, device: legs.openLegOf(path) }));
    }
    assert(leg !== null, 'the leg is neither new nor known');
    if (as === 'moved' && found?.kind === 'superblock') {
      const { legUuid: uuid, deviceSectors } = found.superblock;
      await list?.add({ uuid, path, startSector: 0, deviceSectors });
    }
    const device = legs.stacked.get(path)?.asLeg ?? legs.openLegOf(path);
    const facts = await this.told(path, runner.call('re-add-leg', { leg, device, isSame, found }));
    if (as === 'moved') this.outsideWrites.removed(leg);
    return facts;
  }

  /** The call goes first: a thread must know a remote leg before its connections come. */
  private told(path: string, call: Promise<LegFacts>): Promise<LegFacts> {
    const { legs } = this.work;
    const device = legs.devices.get(path);
    if (device instanceof RemoteLeg) legs.handOver(device);
    return call.catch((error: unknown) => {
      const isKept = error instanceof ControlError && error.code === 'io';
      throw isKept ? new UnrecordedLeg(error.code, error.message) : error;
    });
  }
}

/** A device of this daemon may hold its requests for ever, and whatever else is to change waits for this. */
async function inTime(path: string, looking: Promise<Accepted>): Promise<Accepted> {
  if (lowerNameOf(path) === undefined) return looking;
  const accepted = await Promise.race([looking, sleep(DRAIN_MS, null, { ref: false })]);
  if (accepted !== null) return accepted;
  const late = `leg ${path} has not responded for ${DRAIN_MS / 1000} s`;
  throw new ControlError('busy', `${late}. Try again later`);
}

/** What has a leg's name now may be somebody's whose marks nobody here knows. */
function onlyByOperator(name: string, path: string, verdict: 'other' | 'unknown'): ControlError {
  const [device, leg] = [shellWord(name), shellWord(path)];
  return new ControlError(
    'would-lose-data',
    `leg ${path} ${verdict === 'other' ? 'is not' : 'may not be'} the file or disk that was ` +
      `previously at this path. To overwrite it, run: dmio leg re-add ${device} ${leg} --force. To ` +
      `use another leg instead, run: dmio leg replace ${device} ${leg} NEW`,
  );
}
