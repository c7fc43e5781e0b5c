// The reference model of one device, apart from its data (content.ts).
//
// The state that commands change is a flat set of *facts*, such as `size` or `option verifyReads`.
// For each fact, the model holds the values that it may have. Commands add and remove values
// (step.ts), and `observe` requires the status to show one of them. A fact that no command has changed
// has only its last observed value, so nothing can change or disappear unnoticed.
import type { CheckpointInfo } from '../../core/control/snapshots.ts';
import type { DeviceStatus, EventStatus } from '../../core/control/status.ts';
import { Content, LiveContent, SECTOR_BYTES, type Damage } from './content.ts';
import { NOT_RUNNING, type Host } from './host.ts';
import type { Leg } from './storage/legs.ts';
import { check, Violation } from './violation.ts';

/** The value of a fact about something that does not exist. */
export const ABSENT = 'absent';

export type Facts = Readonly<Record<string, string>>;
/** The values that each fact may have. */
export type FactValues = Map<string, ReadonlySet<string>>;
/** Returns true for a change of a fact that cannot be predicted, but is allowed. */
export type ChangeRule = (fact: string, from: string, to: string) => boolean;

/** Returns the facts for a set of options. */
export function toOptionFacts(options: object): Facts {
  const entries = Object.entries(options);
  return Object.fromEntries(entries.map(([key, value]) => [`option ${key}`, String(value)]));
}

export class Device {
  readonly name: string;
  /** The host that served the device at the last observation, and the one that forwarded to it. */
  host: Host;
  forwarder: Host | null = null;
  readonly isMirror: boolean;
  /** True for a mirror that gets only remote legs. */
  readonly isShared: boolean;
  content = new LiveContent(0);
  /** The last observed status, or null if the device did not exist. */
  status: DeviceStatus | null = null;
  /** The legs and checkpoints when the device was last seen running. */
  legs: readonly Leg[] = [];
  checkpoints: readonly CheckpointInfo[] = [];
  /** The leg that stays in sync and free of faults in this round, so that I/O must never fail. */
  anchor: Leg | undefined;
  /** True if errors may strike the anchor too in this round. No command removes it even then. */
  isUnanchored = false;
  /** True from the first such error until the recovery. I/O may fail, but must not lie. */
  isAtRisk = false;
  /** True if the state directory has had a fault in this round, which can fail a start or a removal. */
  mayBeStopped = false;
  /** True if leg files may be larger than the mirror needs, which makes `remove` ask for `--force`. */
  hasEnlargedLegs = false;
  /** The IDs of the snapshots that replication has delivered. */
  readonly receivedIds = new Set<string>();
  /** True if the legs are opened with O_DIRECT. */
  isDirect = false;
  /** A block that is bad on every leg, and that nothing has overwritten since. */
  lostBlock: Damage | undefined;
  /** The changes that are allowed until the next observation. */
  changeRules: ChangeRule[] = [];
  /** The changes that interrupted commands may still make, until the end of the round. */
  lateRules: ChangeRule[] = [];
  /**
   * The values that a failed command may have left in storage, and that a later start may find.
   * For example, `set` can fail after it has renamed the device record, and fail to restore it.
   */
  readonly doubts: FactValues = new Map();
  /** True if a scrub has been started or seen since the last event that ended one. */
  isScrubbing = false;
  /** True from a crash until the legs have been observed again. */
  hasJustCrashed = false;
  /** True if the store has dropped a snapshot between the last two observations. */
  hasDroppedSnapshot = false;
  /** The number of devices that have had this name. */
  creations = 0;
  /** True if a daemon may have disconnected clients, which it then expects to return. */
  mayExpectClients = false;
  readonly facts: FactValues = new Map();
  private isLossReported = false;
  /** Everything that the device has held since the last observation. */
  private recording: Content = this.content.startRecording();
  private events: EventStatus[] = [];
  private daemon = '';

  constructor(name: string, host: Host, kind: 'plain' | 'mirror' | 'shared mirror') {
    this.name = name;
    this.host = host;
    this.isMirror = kind !== 'plain';
    this.isShared = kind === 'shared mirror';
  }

  /** The hosts on which clients can open the device. */
  get hosts(): readonly Host[] {
    return this.forwarder === null ? [this.host] : [this.host, this.forwarder];
  }

  get sectors(): number {
    return (this.status?.sizeBytes ?? 0) / SECTOR_BYTES;
  }

  /** False if the device is absent, or has failed before it had an I/O thread and its snapshots. */
  get isRunning(): boolean {
    const { status } = this;
    if (status === null || NOT_RUNNING.includes(status.cause?.code)) return false;
    return status.state !== 'failed' || status.snapshots !== null || this.checkpoints.length === 0;
  }

  /** True if clients can use the device. An unfinished rollback or transfer closes it. */
  get isOpen(): boolean {
    return this.isRunning && (this.status?.snapshots?.pending ?? null) === null;
  }

  get snapshots(): readonly CheckpointInfo[] {
    return this.checkpoints.filter(({ kind }) => kind === 'snapshot');
  }

  /** True if the peer-loss policy may keep the mirror from continuing without a lost leg. */
  get mayWaitForFence(): boolean {
    return this.isMirror && !this.is('option onPeerLoss', 'continue');
  }

  get mayHaveLostData(): boolean {
    return this.content.mayFailRead(0, Infinity);
  }

  /**
   * Returns true if a fault must spare the leg. After a lost block, any leg can be the last one. The
   * same is true without an anchor, where only a fault that returns errors is allowed.
   */
  dependsOn(leg: Leg, isOnlyErrors: boolean): boolean {
    if (!this.legs.includes(leg)) return false;
    if (this.mayHaveLostData || this.isUnanchored || this.isAtRisk)
      return !(this.isUnanchored && isOnlyErrors);
    return leg === this.anchor;
  }

  setAtRisk(isAtRisk: boolean): void {
    this.isAtRisk = isAtRisk;
    this.content.isUnstable = isAtRisk;
  }

  getValues(fact: string): ReadonlySet<string> {
    return this.facts.get(fact) ?? new Set([ABSENT]);
  }

  /** Returns true if the fact certainly has this value. */
  is(fact: string, value: string): boolean {
    return this.getValues(fact).size === 1 && this.getValues(fact).has(value);
  }

  setValues(fact: string, values: Iterable<string>): void {
    this.facts.set(fact, new Set(values));
  }

  /** Starts over with an empty device. The first observation supplies the facts that are not set. */
  reset(sectors: number, legs: readonly Leg[]): void {
    Object.assign(this, { legs, anchor: legs[0], isDirect: false });
    this.content = new LiveContent(sectors);
    this.setAtRisk(false);
    this.recording = this.content.startRecording();
    this.creations += 1;
    this.hasEnlargedLegs = false;
    this.facts.clear();
    this.doubts.clear();
    this.receivedIds.clear();
    this.changeRules = [(fact) => !this.facts.has(fact)];
    this.checkpoints = [];
    this.lostBlock = undefined;
  }

  /** Makes the checks strict again, after the mirror has recovered. */
  endRound(): void {
    this.isUnanchored = false;
    this.mayBeStopped = false;
    this.setAtRisk(false);
    this.lateRules = [];
  }

  /** In a dirty region, a block that matches its checksum on no leg is accepted after a crash. */
  onCrash(): void {
    this.hasJustCrashed = true;
    for (const damage of this.content.damage) damage.isDetectable &&= damage.isRepairable;
  }

  onEvent(event: EventStatus): void {
    this.events.push(event);
    // A crash while the store is being added looks like the loss of a store, which had no checkpoints.
    const hasLostCheckpoints = event.kind === 'checkpoints-dropped' && this.checkpoints.length > 0;
    const isLost = hasLostCheckpoints || (event.kind === 'device-failed' && !this.mayBeStopped);
    // A lost block can make a rollback fail. Nothing else may harm a mirror that has its anchor.
    const isThreadCrash =
      event.kind === 'device-failed' && this.hosts.some((host) => host.hasLostThreads);
    check(
      !isLost || this.mayHaveLostData || this.isAtRisk || isThreadCrash,
      `${this.name}: ${event.message}`,
    );
  }

  /** Checks that the device exists or does not exist, as the commands require. */
  observeExistence(status: DeviceStatus | null): void {
    this.status = status;
    this.checkFact('device', status === null ? ABSENT : 'present');
    const daemon = `${this.host.name} ${this.host.stops}`;
    if (!this.isRunning || daemon !== this.daemon) {
      // A scrub and the list of lost blocks end with the incarnation, which an event reports.
      [this.isScrubbing, this.isLossReported] = [false, false];
      this.daemon = daemon;
    }
    const isExplained =
      this.isAtRisk ||
      (this.mayBeStopped && !this.isRunning) ||
      status?.cause?.code === 'rollback-unfinished';
    check(status?.state !== 'failed' || isExplained, `${this.name} has failed: ${status?.reason}`);
  }

  /**
   * Checks a running device against the model, while no command is running.
   * @param contents the content of each checkpoint by ID, to which new checkpoints are added
   */
  observe(
    status: DeviceStatus,
    checkpoints: readonly CheckpointInfo[],
    extraFacts: Facts,
    contents: Map<string, Content>,
  ): void {
    this.checkpoints = checkpoints;
    const manual = checkpoints.find(({ label, dropCause }) => label === null && dropCause !== null);
    check(manual === undefined, `${this.name} has dropped the manual snapshot ${manual?.name}`);
    const found: Facts = {
      ...extraFacts,
      ...toOptionFacts(status.options),
      ...Object.fromEntries(checkpoints.map(({ name, kind }) => [`checkpoint ${name}`, kind])),
      ...Object.fromEntries(
        checkpoints.filter(({ isHeld }) => isHeld).map(({ name }) => [`held ${name}`, 'true']),
      ),
      ...Object.fromEntries(
        checkpoints
          .filter(({ dropCause }) => dropCause !== null)
          .map(({ name }) => [`dropped ${name}`, 'true']),
      ),
      device: 'present',
      server: this.host.name,
      ...(this.forwarder !== null && { forwarder: 'present' }),
      size: String(status.sizeBytes),
      suspended: String(status.state === 'suspended' && status.waitsFor.length === 0),
    };
    // The order matters to `isExplained`: a `leg` fact comes before its `replaced` fact.
    for (const fact of [...new Set([...this.facts.keys(), ...Object.keys(found)])].sort())
      this.checkFact(fact, found[fact] ?? ABSENT);
    this.checkScrub(status);
    this.checkKnownCorruption(status);
    this.content.grow(this.sectors);
    for (const { id } of checkpoints)
      if (!contents.has(id)) contents.set(id, new Content(this.recording));
    if (this.isAtRisk) this.recordLostChunks(contents);
    this.restartRecording();
    this.changeRules = [];
    this.hasDroppedSnapshot = this.events.some(({ kind }) => kind === 'snapshot-dropped');
    this.events = [];
  }

  /** A write proceeds even if no leg can read the old data. Snapshots then lose the reported chunk. */
  private recordLostChunks(contents: ReadonlyMap<string, Content>): void {
    for (const { kind, details } of this.events) {
      if (kind !== 'snapshot-chunk-unreadable') continue;
      const damage = { sector: Number(details['sector']), isRepairable: false, isDetectable: true };
      for (const { id } of this.snapshots) contents.get(id)?.damage.add(damage);
    }
  }

  /** Makes checkpoints that appear from now on require the present content, or a later one. */
  restartRecording(): void {
    this.content.stopRecording(this.recording);
    this.recording = this.content.startRecording();
  }

  private checkFact(fact: string, value: string): void {
    const allowed = [...this.getValues(fact)];
    const isAllowed = (from: string): boolean =>
      from === value ||
      this.doubts.get(fact)?.has(value) === true ||
      [...this.changeRules, ...this.lateRules].some((rule) => rule(fact, from, value)) ||
      this.isExplained(fact, from, value);
    if (!allowed.some(isAllowed))
      throw new Violation(`${this.name}: "${fact}" is ${value}, expected ${allowed.join(' or ')}`);
    if (value === ABSENT) this.facts.delete(fact);
    else this.setValues(fact, [value]);
  }

  /** Returns true if the daemon has made the change by itself, and has said so. */
  private isExplained(fact: string, from: string, to: string): boolean {
    const [type, name = ''] = fact.split(' ');
    // A leg that is being replaced leaves the mirror when its successor is in sync.
    // The removal takes two superblock updates, and the first one fails the leg.
    if (type === 'leg' && to === 'failed-manually') return this.hasInSyncSuccessor(name);
    if (type === 'leg') return to === ABSENT && this.getValues(`replaced ${name}`).has('true');
    if (type === 'replaced') return this.is(`leg ${name}`, ABSENT);
    // The record of a loss ends with an acknowledgment, or when its bookmark is deleted or replaced.
    if (type === 'dropped') return to !== ABSENT || !this.is(`checkpoint ${name}`, 'bookmark');
    if (type !== 'checkpoint' || from !== 'snapshot') return false;
    const bookmark = this.checkpoints.find((checkpoint) => checkpoint.name === name);
    // A crash can lose the event, but not the cause in the bookmark.
    return (to === 'bookmark' && this.mayDrop(bookmark?.dropCause)) || this.wasDropped(name);
  }

  private hasInSyncSuccessor(label: string): boolean {
    const name = this.legs.find((leg) => leg.label === label)?.name;
    const legs = this.status?.legs ?? [];
    return legs.some(({ replaces, state }) => replaces === name && state === 'in-sync');
  }

  /** Returns true if the store may drop a snapshot for this cause. */
  mayDrop(cause: unknown): boolean {
    return cause === 'store-full' || (cause === 'store-io-error' && this.isAtRisk);
  }

  /** Returns true if an event since the last observation says that the store has dropped the snapshot. */
  wasDropped(snapshot: string): boolean {
    return this.events.some(
      ({ kind, details: { name, cause } }) =>
        kind === 'snapshot-dropped' && name === snapshot && this.mayDrop(cause),
    );
  }

  private checkScrub({ scrub }: DeviceStatus): void {
    const isRunning = scrub?.state === 'running';
    const hasEnded = this.events.some(({ kind }) => kind === 'scrub-finished');
    check(
      isRunning || hasEnded || !this.isScrubbing,
      `${this.name}: a running scrub has disappeared without a scrub-finished event`,
    );
    // One scrub may have finished, and the next one started, since the last observation.
    const last = this.events.findLast(({ kind }) => /^scrub-(started|finished)$/.test(kind));
    this.isScrubbing = isRunning && last?.kind !== 'scrub-finished';
  }

  private checkKnownCorruption(status: DeviceStatus): void {
    const isReported =
      status.conditions.some(({ code }) => code === 'unrecoverable-corruption') ||
      (status.scrub?.mismatchedBytes ?? 0) > 0;
    const isLost = this.lostBlock?.isDetectable === true;
    check(
      isReported || !isLost || !this.isLossReported,
      `${this.name}: the status no longer reports the lost block at sector ${this.lostBlock?.sector}`,
    );
    this.isLossReported = isLost && isReported;
  }
}
