import { assert } from '../../base/assert.ts';
import { MAX_ASKED_SECTORS, Run, RUN, ZeroQuery, type ZeroQueryOwner } from '../../block/extent.ts';
import type { Leg } from '../legs/leg.ts';

/** Who copies or compares a range, and wants to know what of it need not be read. */
export interface ZeroMapOwner {
  /** All legs that were asked have answered. From the loop. */
  zeroesAnswered(): void;
}

/**
 * What reads as zeros in a range of some legs: files say so at once, servers must be asked. The owner
 * holds a claim on the range that keeps writes out for as long as it believes the answers.
 */
export class ZeroMap {
  /** The last answer of `zeroesOn`. */
  readonly run = new Run();
  private readonly owner: ZeroMapOwner;
  private readonly blockSectors: number;
  private readonly asked: AskedLeg[] = [];
  private count = 0;
  private pending = 0;

  constructor(owner: ZeroMapOwner, blockSectors: number) {
    this.owner = owner;
    this.blockSectors = blockSectors;
  }

  /** False: nobody had to be asked, and nobody is told. Answers to earlier questions are forgotten. */
  ask(legs: readonly Leg[], sector: number, sectors: number): boolean {
    assert(this.pending === 0, 'a zero-extent query is already running');
    this.count = 0;
    for (const leg of legs) {
      if (leg.device?.askZeroes === undefined) continue;
      const asked = (this.asked[this.count] ??= new AskedLeg(this));
      this.count += 1;
      this.pending += 1;
      asked.start(leg, sector, sectors);
    }
    return this.pending > 0;
  }

  /** How many of the sectors all the legs show as zeros, from `sector` on, in whole blocks. */
  zeroesOnAll(legs: readonly Leg[], sector: number, sectors: number): number {
    let known = 0;
    while (known < sectors) {
      let alike = sectors - known;
      for (const leg of legs) alike = Math.min(alike, this.zeroesOn(leg, sector + known, alike));
      if (alike === 0) break;
      known += alike;
    }
    return known;
  }

  /** The same of one leg. 0: it may hold data there; `run` says for how long. */
  zeroesOn(leg: Leg, sector: number, sectors: number): number {
    const { run } = this;
    this.runAt(leg, sector, sectors, run);
    // What an unsettled leg says is not believed: it is read, and the READ waits.
    if (leg.unsettled > 0 || (run.flags & RUN.ZERO) === 0) return 0;
    return run.sectors - (run.sectors % this.blockSectors);
  }

  /** What is known of the sectors from `sector` on: ZERO, or not; 1 .. `sectors` of them. */
  runAt(leg: Leg, sector: number, sectors: number, run: Run): void {
    for (let i = 0; i < this.count; i += 1) {
      const asked = this.asked[i];
      if (asked?.leg === leg) {
        asked.known.runAt(leg.startSector + sector, sectors, run);
        return;
      }
    }
    const { device } = leg;
    if (device?.allocationAt === undefined) run.set(sectors, RUN.DATA);
    else device.allocationAt(leg.startSector + sector, sectors, run);
  }

  answered(): void {
    this.pending -= 1;
    if (this.pending === 0) this.owner.zeroesAnswered();
  }
}

/** A long range takes several questions, one after the other. */
class AskedLeg implements ZeroQueryOwner {
  leg: Leg | null = null;
  /** What all answers say together. */
  readonly known: ZeroQuery;
  private readonly query: ZeroQuery;
  private readonly map: ZeroMap;
  /** Where the range ends on the leg's device. */
  private end = 0;

  constructor(map: ZeroMap) {
    this.map = map;
    this.known = new ZeroQuery(this);
    this.query = new ZeroQuery(this);
  }

  start(leg: Leg, sector: number, sectors: number): void {
    this.leg = leg;
    this.known.count = 0;
    this.end = leg.startSector + sector + sectors;
    leg.enter();
    this.askFrom(leg, leg.startSector + sector);
  }

  private askFrom({ device }: Leg, sector: number): void {
    assert(device?.askZeroes !== undefined, 'the leg does not support zero-extent queries');
    this.query.sector = sector;
    this.query.sectors = Math.min(this.end - sector, MAX_ASKED_SECTORS);
    device.askZeroes(this.query);
  }

  zeroesKnown({ sector, sectors, count, starts, ends }: ZeroQuery): void {
    const { leg, known } = this;
    assert(leg !== null, 'a zero-extent reply has no leg');
    for (let i = 0; i < count; i += 1) known.add(starts[i] ?? 0, ends[i] ?? 0);
    if (leg.isActive && sector + sectors < this.end) {
      this.askFrom(leg, sector + sectors);
      return;
    }
    leg.leave();
    // What left the set meanwhile may not be believed.
    if (!leg.isActive) known.count = 0;
    this.map.answered();
  }
}
