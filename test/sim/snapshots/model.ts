/*
 * The reference model of the snapshot simulation. It knows nothing of eras or exceptions, only
 * which writes each sector may hold: now, after a power cut, and in each checkpoint. Every write has
 * a tag, and 0 stands for zeros. A read is checked against the possible tags and then narrows them.
 */

import { SNAPSHOT_PURPOSES, type Checkpoint } from '../../../core/base/snapshots.ts';
import { Extent } from '../../../core/block/extent.ts';
import type { SnapshotLayer } from '../../../core/snapshot/layer.ts';
import { SLOT } from '../../../core/snapshot/exceptions.ts';
import type { Store } from '../../../core/snapshot/store.ts';
import { SimFailure } from '../harness/failure.ts';

/** Maps sectors to the tags that a read returned for them. */
export type Observation = ReadonlyMap<number, number>;

/** The tags that each sector of one state of the device may hold. */
export class Content {
  readonly tags: Map<number, readonly number[]>;

  constructor(source?: Content) {
    this.tags = new Map(source?.tags);
  }

  get(sector: number): readonly number[] {
    return this.tags.get(sector) ?? [0];
  }

  allow(sector: number, tag: number): void {
    if (!this.get(sector).includes(tag)) this.tags.set(sector, [...this.get(sector), tag]);
  }

  /** Describes the first observed sector that this content cannot explain, or returns null. */
  findMismatch(observation: Observation): string | null {
    for (const [sector, tag] of observation) {
      const allowed = this.get(sector);
      if (!allowed.includes(tag))
        return `sector ${sector} holds ${tag}, not ${allowed.join(' or ')}`;
    }
    return null;
  }

  /** Checks a read, and requires all later reads to return the same. */
  observe(observation: Observation, checker: string, name: string): void {
    const mismatch = this.findMismatch(observation);
    if (mismatch !== null) throw new SimFailure(checker, `in ${name}, ${mismatch}`);
    for (const [sector, tag] of observation) this.tags.set(sector, [tag]);
  }
}

/** What the simulation knows about a checkpoint that it has asked for. */
export interface CheckpointModel {
  readonly content: Content;
  /** What the layer must still have. Null unless creation was acknowledged and not undone. */
  required: Checkpoint['kind'] | null;
  isRemovalAcknowledged: boolean;
  readonly purpose?: Checkpoint['purpose'];
  /** Whether the snapshot must be held. Null while a change may or may not have taken effect. */
  isHeld?: boolean | null;
  /** What is known about a drop: `seen` until the operator acknowledges it. */
  loss?: 'seen' | 'acknowledging' | 'acknowledged';
}

/** Tracks the origin and the checkpoints, and checks the layer against them. */
export class SnapshotModel {
  origin = new Content();
  readonly checkpoints = new Map<string, CheckpointModel>();
  /** The result of a rollback that may or may not have taken effect. */
  rolledBack: Content | null = null;
  /** True once the store has been damaged or has failed, which may cost checkpoints. */
  hasStoreFaults = false;
  /** True once a damaged table has cost chunks, whose later zeros may then take a slot. */
  hasLostChunks = false;
  /** The size of the snapshot that `rolledBack` restores. */
  private rollbackSectors = 0;
  /** What a power cut may leave of the origin. */
  private afterPowerCut = new Content();
  /** Earlier states of the origin that may also include every write started since. Oldest first. */
  private recordings: Content[] = [];

  beginWrite(sector: number, sectors: number, tag: number): void {
    for (const content of [this.origin, this.afterPowerCut, ...this.recordings]) {
      for (let i = 0; i < sectors; i += 1) content.allow(sector + i, tag);
    }
  }

  acknowledgeWrite(sector: number, sectors: number, tag: number): void {
    for (let i = 0; i < sectors; i += 1) this.origin.tags.set(sector + i, [tag]);
    this.rolledBack = null;
  }

  /** Returns the possible content at any moment from now until `endRecording`. */
  beginRecording(): Content {
    const recording = new Content(this.origin);
    this.recordings.push(recording);
    return recording;
  }

  /** Ends a recording. `isDurable` says that a flush has succeeded while it ran. */
  endRecording(recording: Content, isDurable: boolean): void {
    this.recordings = this.recordings.filter((other) => other !== recording);
    if (isDurable) this.afterPowerCut = recording;
  }

  crash(isPowerCut: boolean): void {
    this.recordings = [];
    if (!isPowerCut) return;
    this.origin = new Content(this.afterPowerCut);
    // A rollback does not rewrite the sectors beyond the snapshot's end, so they can lose unflushed
    // writes until it completes. The restored sectors must still equal the snapshot.
    if (this.rolledBack !== null) this.rolledBack = this.addOriginTail(this.rolledBack);
  }

  /** Announces a rollback. Sectors beyond the snapshot's end keep their content. */
  beginRollback({ id, sectors }: Checkpoint): void {
    this.rollbackSectors = sectors;
    this.rolledBack = this.addOriginTail(this.getContent(id));
  }

  /** Returns a copy of `restored` that has the origin's content beyond the snapshot's end. */
  private addOriginTail(restored: Content): Content {
    const result = new Content(restored);
    for (const [sector, tags] of this.origin.tags)
      if (sector >= this.rollbackSectors) result.tags.set(sector, tags);
    return result;
  }

  /** Records that the announced rollback has durably happened. */
  finishRollback(): void {
    this.origin = this.rolledBack ?? this.origin;
    this.afterPowerCut = new Content(this.origin);
    this.rolledBack = null;
  }

  /** Checks the whole origin after a start. An interrupted rollback must be all or nothing. */
  observeOrigin(observation: Observation): void {
    const { rolledBack } = this;
    if (rolledBack?.findMismatch(observation) === null) {
      if (this.origin.findMismatch(observation) !== null) this.finishRollback();
    }
    this.origin.observe(observation, rolledBack === null ? 'origin' : 'rollback', 'the origin');
    this.rolledBack = null;
  }

  getContent(id: string): Content {
    const model = this.checkpoints.get(id);
    if (model === undefined) throw new SimFailure('checkpoints', `${id} was never created`);
    return model.content;
  }

  /** Checks that no checkpoint has vanished or come back without a reason. */
  checkList(layer: SnapshotLayer): void {
    for (const [id, { required, isRemovalAcknowledged }] of this.checkpoints) {
      const found = layer.find(id);
      if (isRemovalAcknowledged && found?.kind === 'snapshot') {
        throw new SimFailure('checkpoints', `the removed snapshot ${found.name} is back`);
      }
      if (found?.dropCause === 'store-damaged')
        throw new SimFailure('checkpoints', `damage has cost the whole snapshot ${found.name}`);
      const isExplained =
        found === undefined
          ? this.hasStoreFaults
          : found.dropCause === 'store-full' || (found.dropCause !== null && this.hasStoreFaults);
      const isKept = required === null || found?.kind === required;
      if (!isKept && !isExplained) throw new SimFailure('checkpoints', `${id} is lost`);
    }
  }

  /** Checks that holds, and the records of dropped snapshots, change only on request. */
  checkHolds(layer: SnapshotLayer): void {
    for (const { id, name, kind, isHeld, dropCause } of layer.checkpoints) {
      const known = this.checkpoints.get(id);
      if (known === undefined) continue;
      if (kind === 'snapshot' && known.isHeld !== null && isHeld !== (known.isHeld ?? false))
        throw new SimFailure('holds', `the hold of ${name} has changed`);
      if (known.loss === (dropCause === null ? 'seen' : 'acknowledged'))
        throw new SimFailure('holds', `the record of the loss of ${name} has changed`);
      if (dropCause !== null && known.loss === undefined) this.checkDroppable(id);
      if (dropCause !== null) known.loss ??= 'seen';
    }
  }

  /** Checks that a snapshot which has been dropped was neither manual nor held. */
  checkDroppable(id: string): void {
    const known = this.checkpoints.get(id);
    if (known?.purpose === undefined || known.isHeld === true)
      throw new SimFailure('holds', `${id} was dropped, although it had to be kept`);
  }

  /**
   * Checks the order of drops, right after a full store has dropped the snapshot `id`. No slot may
   * remain that only snapshots of an earlier class have been reading.
   */
  checkDrop(layer: SnapshotLayer, id: string): void {
    const rank = (purpose: Checkpoint['purpose']): number =>
      purpose === undefined ? Infinity : SNAPSHOT_PURPOSES.indexOf(purpose);
    const { intent, checkpoints } = layer;
    const dropped = rank(this.checkpoints.get(id)?.purpose);
    const { tables, pending } = Reflect.get(layer, 'store') as Store;
    const snapshots = [...checkpoints, ...(pending === null ? [] : [pending])].filter(
      (other) => other.kind === 'snapshot' || other.id === id,
    );
    const isEarlier = (other: Checkpoint): boolean =>
      other.id !== id &&
      other.id !== intent?.snapshotId &&
      !other.isHeld &&
      rank(other.purpose) < dropped;
    for (const [slot, kind] of tables.exceptions.kinds.entries()) {
      const { firstEra, lastEra } = tables.exceptions.get(slot);
      const readers = snapshots.filter(({ era }) => firstEra <= era && era <= lastEra);
      if (kind !== SLOT.FREE && readers.length > 0 && readers.every(isEarlier))
        throw new SimFailure('holds', `${id} went before ${readers[0]?.name}`);
    }
  }

  /** Checks that the layer reports every sector in which the two states must differ. */
  checkChanges(layer: SnapshotLayer, from: Checkpoint, to: Checkpoint | null): void {
    const before = this.getContent(from.id);
    const after = to === null ? this.origin : this.getContent(to.id);
    const end = Math.max(from.sectors, to?.sectors ?? layer.sectors);
    const extent = new Extent();
    for (const sector of new Set([...before.tags.keys(), ...after.tags.keys()])) {
      if (sector >= end || before.get(sector).some((tag) => after.get(sector).includes(tag)))
        continue;
      layer.getChanges(from, to, sector, 1, extent);
      if (extent.flags === 1 && (to !== null || layer.isWrittenSince(from))) continue;
      const states = `${from.name} and ${to?.name ?? 'the origin'}`;
      throw new SimFailure('changes', `the change of sector ${sector} between ${states} is missed`);
    }
  }
}
