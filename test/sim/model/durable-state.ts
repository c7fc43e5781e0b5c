import { at } from '../util/at.ts';
import { diskOf } from '../util/disk-index.ts';
import type { LegState } from '../../../core/mirror/legs/leg.ts';
import { membersOf } from '../devices/native-legs.ts';
import type { World } from '../harness/simulation.ts';

/** A leg as a restart would find it. */
export interface RecordedLeg {
  readonly path: string;
  readonly state: LegState;
}

/** What a restart would find of the set: by the record, or with the native log by the legs. */
export class Durable {
  private readonly world: World;

  constructor(world: World) {
    this.world = world;
  }

  /** Legs that a restart would find, and how they would stand. */
  onRecord(): readonly RecordedLeg[] {
    if (this.world.native === null) {
      return this.world.setFile.word.legs.map(({ name, state }) => ({ path: name, state }));
    }
    const assembly = this.world.native.decide(this.world.disks.map((_, i) => i));
    if (assembly.kind === 'refused') return [];
    return assembly.legs.map(({ entry, input, state }) => ({
      path: input === null ? entry.name : at(this.world.disks, input).name,
      state: state === 'in-sync' ? 'in-sync' : entry.state,
    }));
  }

  /** By what is durable the set was stopped with all members equal. */
  isClean(): boolean {
    if (this.world.native === null) return this.world.setFile.word.clean;
    const assembly = this.world.native.decide(this.world.disks.map((_, i) => i));
    return assembly.kind === 'assembled' && assembly.membersEqual;
  }

  /** Legs that a restart would believe, by what is durable now or may be in a moment. */
  believed(): readonly number[] {
    if (this.world.native !== null) return this.world.native.believed();
    const { word, attempt } = this.world.setFile;
    const may = [...word.legs, ...(attempt?.legs ?? [])].filter(({ state }) => state === 'in-sync');
    const names = may.map((leg) => diskOf('name' in leg ? leg.name : leg.path));
    return this.world.disks.flatMap((_, i) => (names.includes(i) ? [i] : []));
  }

  /** Legs that every restart from now on takes for members; a crash may still undo who has just joined. */
  sure(): readonly number[] {
    const all = this.world.disks.map((_, i) => i);
    const { native } = this.world;
    if (native === null) return all;
    const later = membersOf(native.decide(all, true), all);
    return membersOf(native.decide(all), all).filter((i) => later.includes(i));
  }

  /** An operator adds a leg again that is out: it has to be filled from the start. */
  readd(leg: number): void {
    (this.world.native ?? this.world.setFile).readded.add(leg);
  }

  /**
   * A server lost power and the daemon died before it could know: the next one believes the leg, and what
   * no flush had covered may be gone, as if all had lost power.
   */
  hasLostUnseen(): boolean {
    const believed = this.believed();
    return this.world.sites.some((site, disk) => site?.hasLost === true && believed.includes(disk));
  }
}
