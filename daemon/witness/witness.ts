/**
 * Runs the automatic failover of all volumes, if `[peers]` has a `witness`. core/failover/README.md
 * explains the protocol. No request of a client and no start of a device waits for anything here.
 */
import { setMaxListeners } from 'node:events';
import { isDeepStrictEqual } from 'node:util';

import { fallBackOn, ignore, isOperationalError } from '../../core/base/expected-errors.ts';
import type { Problem } from '../../core/control/problems.ts';
import { ControlError } from '../../core/control/error.ts';
import { listPeerHosts } from '../../core/control/leg-name.ts';
import { getHealthyLegs } from '../../core/control/redundancy.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import type { WitnessMember, WitnessRecord } from '../../core/failover/witness.ts';
import { describeError } from '../host/os/system-error.ts';
import { withTimeout } from '../host/os/timing.ts';
import { getHostName, getWitness } from '../nbd/remote/peers.ts';
import { connectWitness } from './etcd.ts';
import type { DeviceManager } from '../devices/manager.ts';
import { ask, type PeerAnswer, type PeerRequest } from '../devices/peers/messages.ts';
import { HANG_MS } from '../state/cache.ts';
import { Heartbeats } from './heartbeats.ts';
import { findExclusion, findWatchedUuid, VolumeWatch, type WatchContext } from './volume-watch.ts';

const BEAT_MS = 1000;
/** The heartbeats between two checks of the members, each of which can find a restart. */
const CONNECT_BEATS = 2;
/** The heartbeats for which a check of the state directory is valid. */
const STATE_BEATS = 5;
/** How long a status or a shutdown waits for the witness. */
const SETTLE_MS = 3000;
const NO_ANSWER = 'the witness has not answered yet';
const NO_WITNESS = 'its [peers] has no witness. Add it, and reload dmiod';

type WitnessOptions = Pick<WatchContext, 'takeOver' | 'isLeaving'>;

/** The connection of one daemon to its witness, and the watches of its volumes. */
export class Witness {
  readonly heartbeats = new Heartbeats(() => this.wakeAll());
  private readonly manager: DeviceManager;
  private readonly context: WatchContext;
  private readonly watches = new Map<string, VolumeWatch>();
  private readonly running = new AbortController();
  private config: ReturnType<typeof getWitness> = null;
  private members: readonly WitnessMember[] = [];
  /** Why each of the other members is unusable. */
  private problems: readonly string[] = [];
  private connecting: Promise<void> | null = null;
  private firstCheck: Promise<void> = Promise.resolve();
  private stateCheck: { readonly result: Promise<void>; expiryBeat: number } | null = null;
  private timer: NodeJS.Timeout | undefined;
  private beat = 0;

  constructor(manager: DeviceManager, options: WitnessOptions) {
    this.manager = manager;
    const { heartbeats } = this;
    this.context = {
      ...options,
      manager,
      heartbeats,
      checkStateDir: () => this.checkStateDir(),
      waitForMembers: () => this.firstCheck,
      listMembers: () => this.listMembers(),
    };
    // Each heartbeat in flight has a listener, and a silent peer has several.
    setMaxListeners(0, this.running.signal);
    manager.subscribe((name) => void this.updateWatch(name)?.wake(), this.running.signal);
  }

  /** Starts, stops or changes the use of a witness, according to the present `[peers]`. */
  configure(): void {
    const config = getWitness();
    const isSame = isDeepStrictEqual(config?.urls, this.config?.urls);
    this.config = config;
    if (isSame || this.running.signal.aborted) return;
    // Otherwise the records on the previous witness, which no host updates any more, would keep their vote.
    this.heartbeats.renewRun();
    this.members = [];
    this.problems = [];
    this.connecting = null;
    clearInterval(this.timer);
    if (config === null) {
      this.watches.clear();
      return;
    }
    this.firstCheck = this.connect();
    this.timer = setInterval(() => this.onBeat(), BEAT_MS).unref();
    this.onBeat();
  }

  /**
   * Ends all use of the witness. A daemon that stops without its host is usually being restarted, and a
   * failover would let another writer end the guests here. The volumes with writers on this host therefore
   * lose their vote.
   */
  async stop(): Promise<void> {
    this.running.abort();
    clearInterval(this.timer);
    const watches = [...this.watches];
    this.watches.clear();
    if (this.context.isLeaving()) return;
    const withdrawals = watches
      .filter(([name]) => this.manager.server.clients.hasLocalWriters(name))
      .map(([, watch]) => watch.drain().then(() => watch.witness.withdraw()));
    await withTimeout(Promise.allSettled(withdrawals), SETTLE_MS);
  }

  /**
   * Returns a problem if the volume would not survive the loss of a host now. The serving host answers for all hosts,
   * and a forwarding host shows that answer too (daemon/devices/served-status.ts). Never rejects.
   */
  async listProblems(status: DeviceStatus): Promise<Problem[]> {
    const watch = this.updateWatch(status.name);
    if (this.config === null || status.state === 'failed') return [];
    if (watch === undefined) return this.listExclusion(status.name);
    const isServing = status.role === 'serve' && status.waitsFor.length === 0;
    const isLate = isServing && !(await this.settle(status.name)) && !watch.hasAgreedOn(status);
    const problem = watch.problem ?? (isLate ? NO_ANSWER : null);
    if (problem !== null)
      return [{ code: 'witness-unusable', host: getHostName(), detail: problem }];
    const ofOtherHosts = isServing ? await askOtherHosts(status) : [];
    if (ofOtherHosts.length > 0) return ofOtherHosts;
    return this.problems.slice(0, 1).map((detail) => ({ code: 'witness-member-unusable', detail }));
  }

  /** Returns a problem for a mirror that has legs on several peers like a volume, but that the witness cannot move. */
  private listExclusion(name: string): Problem[] {
    const device = this.manager.devices.findRunning(name);
    if (device?.kind !== 'mirror' || device.currentLegs.writer.isEpochFixed) return [];
    const isVolume = listPeerHosts(device.recordWriter.legPaths).length > 1;
    const detail = isVolume ? findExclusion(device) : null;
    return detail === null ? [] : [{ code: 'no-takeover', detail }];
  }

  /** Answers `check-takeover` for the volume `name`, which `host` serves. Never rejects. */
  async checkTakeover(name: string, host: string): Promise<PeerAnswer<'check-takeover'>> {
    const watch = this.updateWatch(name);
    if (this.config === null) return { blocker: NO_WITNESS };
    if (watch === undefined) {
      const command = `dmio create ${shellQuote(name)} --forward ${shellQuote(host)}`;
      const remedy = this.manager.has(name) ? `dmio status ${shellQuote(name)}` : command;
      return { blocker: `it does not forward ${name}. Run there: ${remedy}` };
    }
    await this.checkMembers();
    return { blocker: await watch.checkTakeover().then(() => null, describeError) };
  }

  /**
   * Checks the witness and updates the record of a volume now, because an operator who sees a healthy volume
   * may power off a host at once. Does not wait while a problem is known. Returns false after a timeout.
   */
  async settle(name: string): Promise<boolean> {
    const watch = this.updateWatch(name);
    if (watch?.problem !== null) return true;
    const check = async (): Promise<boolean> => {
      await this.checkMembers();
      await watch.wake();
      return true;
    };
    return withTimeout(check(), SETTLE_MS, false);
  }

  /**
   * Answers `agree` for the export `name`.
   * @throws ControlError with the reason why this host does not agree
   */
  async consent(name: string, request: PeerRequest<'agree'>): Promise<PeerAnswer<'agree'>> {
    if (this.config === null) throw new ControlError('bad-argument', NO_WITNESS);
    const isShared = (): boolean =>
      this.members.some(({ run }) => request.witnessRuns.includes(run));
    // A check that is already in progress may have started before the witness did.
    for (let attempt = 0; attempt < 2 && !isShared(); attempt += 1) await this.connect();
    // With two witnesses, each host could get a vote of its own.
    if (!isShared())
      throw new ControlError('io', this.problems[0] ?? 'its [peers] names another witness');
    const watch = [...this.watches.values()].find((one) => one.mirrorUuid === request.mirrorUuid);
    // The record may be about to list a new leg. If this host cannot learn of that leg now, `checkTakeover` says so.
    if (watch !== undefined)
      await withTimeout(watch.refreshLegs().catch(ignore(isOperationalError)), BEAT_MS);
    if (
      watch?.isTakingOver === true ||
      this.manager.server.owners.getOwner(name)?.id !== request.id
    )
      throw new ControlError('taken-over', `another host has claimed ${name}`);
    const run = this.heartbeats.getRun(getHostName()) ?? '';
    return { run, serial: watch?.witness.seenSerial ?? 0 };
  }

  /** Returns the record of a volume, with or without a vote, or null if there is none or the witness is silent. */
  async readRecord(name: string): Promise<WitnessRecord | null> {
    const watch = this.updateWatch(name);
    if (watch === undefined) return null;
    if (this.members.length === 0) await this.connect();
    return watch.witness.peek().catch(fallBackOn(isOperationalError, null));
  }

  /** Returns true if a record listed this leg as in sync when this host last read it. */
  isListed(leg: string): boolean {
    return [...this.watches.values()].some(({ witness }) =>
      witness.lastRecord?.inSync.includes(leg),
    );
  }

  /**
   * Deletes the record of a volume if it names `lostHost` as the primary. No other host could replace a record with a
   * higher epoch without the consent of that host.
   * @throws ControlError if the witness does not answer
   */
  async deleteRecordOf(name: string, lostHost: string): Promise<void> {
    const watch = this.updateWatch(name);
    await watch?.witness.deleteRecordOf(lostHost);
    void watch?.wake();
  }

  private onBeat(): void {
    if (this.beat % CONNECT_BEATS === 0) void this.connect();
    this.beat += 1;
    this.heartbeats.send(this.running.signal);
    const running = this.manager.devices.listRunning().map(({ name }) => name);
    for (const name of new Set([...running, ...this.watches.keys()]))
      this.updateWatch(name)?.onBeat();
  }

  /** Notices a restart of the witness now. Does not wait for a member that is known to be unusable. */
  private async checkMembers(): Promise<void> {
    if (this.problems.length === 0) await this.connect();
  }

  /** Finds out which members answer, and with which runs. Never rejects. */
  private connect(): Promise<void> {
    const { config } = this;
    if (config === null) return Promise.resolve();
    this.connecting ??= connectWitness(config).then(({ members, problems }) => {
      if (!isDeepStrictEqual(this.config?.urls, config.urls)) return;
      const listRuns = (all: readonly WitnessMember[]): string => String(all.map(({ run }) => run));
      const hasChanged = listRuns(members) !== listRuns(this.members) || members.length === 0;
      this.members = members;
      this.problems = problems;
      this.connecting = null;
      if (hasChanged) this.wakeAll();
    });
    return this.connecting;
  }

  private async checkStateDir(): Promise<void> {
    if (this.stateCheck === null || this.beat >= this.stateCheck.expiryBeat) {
      // A check that hangs occupies a thread, so it does not expire.
      const result = this.manager.context.store.checkWritable('record a mirror');
      const check = { result, expiryBeat: Infinity };
      void Promise.allSettled([result]).then(() => (check.expiryBeat = this.beat + STATE_BEATS));
      this.stateCheck = check;
    }
    if ((await withTimeout(this.stateCheck.result, HANG_MS, 'hung')) === 'hung')
      throw new ControlError('io', 'writes to its state directory hang');
  }

  private listMembers(): readonly WitnessMember[] {
    if (this.members.length > 0) return this.members;
    throw new ControlError('io', this.problems.join('; ') || NO_ANSWER);
  }

  private wakeAll(): void {
    for (const watch of this.watches.values()) void watch.wake();
  }

  /** Returns the watch of a device, after creating or deleting it as necessary. */
  private updateWatch(name: string): VolumeWatch | undefined {
    const { manager } = this;
    if (this.config === null || this.running.signal.aborted) return undefined;
    const known = this.watches.get(name);
    const device = manager.devices.findRunning(name);
    const mirrorUuid = device === undefined ? null : findWatchedUuid(device);
    const isRemoved = !manager.has(name) && !manager.isLocked(name);
    if (known !== undefined && (isRemoved || (device !== undefined && mirrorUuid === null))) {
      this.watches.delete(name);
      // No host updates the record any more, so it could come to list a stale leg.
      void known
        .drain()
        .then(() => known.witness.deleteRecordOf(getHostName()))
        .catch(ignore(isOperationalError));
    }
    if (mirrorUuid === null) return undefined;
    if (known?.mirrorUuid === mirrorUuid) return known;
    const watch = new VolumeWatch(name, mirrorUuid, this.context);
    this.watches.set(name, watch);
    return watch;
  }
}

/** Returns a problem for each other host that has an in-sync leg of a served volume, but could not take over. */
async function askOtherHosts(status: DeviceStatus): Promise<Problem[]> {
  const listOthers = (legs: DeviceStatus['legs']): string[] =>
    listPeerHosts(legs.map(({ leg }) => leg)).filter((host) => host !== getHostName());
  if (listOthers(status.legs).length === 0)
    return [{ code: 'no-takeover', detail: 'all its legs are on this host' }];
  const request = { action: 'check-takeover', host: getHostName() } as const;
  const check = async (host: string): Promise<Problem[]> => {
    const detail = await ask({ host, name: status.name }, request, { timeoutMs: SETTLE_MS }).then(
      ({ blocker }) => blocker,
      describeError,
    );
    return detail === null ? [] : [{ code: 'witness-unusable', host, detail }];
  };
  // A leg that is not in sync has a condition of its own.
  return (await Promise.all(listOthers(getHealthyLegs(status)).map(check))).flat();
}
