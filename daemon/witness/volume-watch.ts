/**
 * Decides when one volume uses the witness. core/failover/witness.ts has the steps themselves.
 *
 * When the link fails, both hosts ask the witness, and the first one wins. The delays below let that be
 * the host with the writer, because a guest on the other host has to wait until the link is back.
 */
import { ignore } from '../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../core/control/error.ts';
import { findPeerHost, isPeerLeg, listPeerHosts } from '../../core/control/leg-name.ts';
import type { Mirror } from '../../core/failover/protocol.ts';
import {
  listInSyncLegs,
  VolumeWitness,
  type WitnessMember,
  type WitnessPorts,
} from '../../core/failover/witness.ts';
import { isActiveState } from '../../core/mirror/legs/leg-state.ts';
import { parsePeerUri } from '../../core/nbd/uri.ts';
import { describeError } from '../host/os/system-error.ts';
import { forgetContacts } from '../nbd/remote/contacts.ts';
import { getHostName, listOtherPeers } from '../nbd/remote/peers.ts';
import type { Device } from '../devices/device.ts';
import type { Forwarding } from '../devices/forwarding.ts';
import { createRevokedError } from '../devices/handover/take.ts';
import type { DeviceManager } from '../devices/manager.ts';
import { isLegUsable } from '../devices/peers/facts.ts';
import { ask } from '../devices/peers/messages.ts';
import type { Heartbeats } from './heartbeats.ts';

/** The heartbeats after which a host gives up on a silent peer. A crashed daemon is back sooner. */
const DELAYS = {
  server: { withWriter: 8, idle: 14 },
  forwarder: { withWriter: 10, idle: 16 },
} as const;
/** The heartbeats between two readings of the record while nothing is wrong. */
const POLL_BEATS = 5;
/** Each attempt to start writes to etcd, which keeps all old values by default, so the attempts slow down. */
const MAX_RETRY_BEATS = 60;

export interface WatchContext {
  readonly manager: DeviceManager;
  readonly heartbeats: Heartbeats;
  /** Resolves once the members of the witness have been checked for the first time. */
  waitForMembers(): Promise<void>;
  /** See `WitnessPorts`. */
  listMembers(): readonly WitnessMember[];
  /** Makes a forwarder the server in place of `lostHost`, with a writer epoch of at least `epoch`. */
  takeOver(forwarder: Device, lostHost: string, epoch: number): Promise<void>;
  /** Throws if this host could not record a mirror. Callers share a recent result. */
  checkStateDir(): Promise<void>;
  /** Returns true once this host has begun to shut down. */
  isLeaving(): boolean;
}

/** Returns why the witness has no say in a mirror that this host serves, or null if it has one. */
export function findExclusion({ standings, recordWriter }: Device): string | null {
  if (!standings.outdatesLegs) return 'it has --on-peer-loss continue';
  const leg = recordWriter.legPaths.find((path) => !isPeerLeg(path));
  return leg === undefined ? null : `leg ${leg} is not on a peer`;
}

/** Returns the UUID of the volume that a device serves or forwards, or null if the witness has no say in it. */
export function findWatchedUuid(device: Device): string | null {
  const { forwarding, definition } = device;
  if (forwarding !== null)
    return forwarding.record.legs.length > 0 ? forwarding.record.mirrorUuid : null;
  return device.kind === 'mirror' && findExclusion(device) === null ? definition.mirrorUuid : null;
}

/** Keeps the record of one volume current, and continues the volume when a peer is lost. */
export class VolumeWatch {
  readonly mirrorUuid: string;
  readonly witness: VolumeWitness;
  /** Why the witness cannot decide for this host, or has not let it continue. */
  problem: string | null = null;
  /** True from a forwarder's request for the volume until the mirror has started. */
  isTakingOver = false;
  private readonly name: string;
  private readonly context: WatchContext;
  /** The mirror that the record described at the last agreement, as `toSummary` returns it. */
  private agreed: string | null = null;
  /** The beat since which the mirror has been waiting for a leg. */
  private waitingSince: number | null = null;
  /** Set if the witness has given the volume to this forwarder, but the mirror has not started. */
  private failedStart: {
    readonly error: unknown;
    readonly beat: number;
    readonly delay: number;
  } | null = null;
  private beat = 0;
  private running: Promise<void> | null = null;
  private isDue = false;

  constructor(name: string, mirrorUuid: string, context: WatchContext) {
    this.name = name;
    this.mirrorUuid = mirrorUuid;
    this.context = context;
    this.witness = new VolumeWitness(mirrorUuid, this.createPorts());
  }

  onBeat(): void {
    const { heartbeats } = this.context;
    this.beat += 1;
    const isTroubled =
      this.problem !== null ||
      this.waitingSince !== null ||
      listOtherPeers().some((host) => {
        const count = heartbeats.countUnanswered(host);
        return count >= DELAYS.server.withWriter && count <= DELAYS.forwarder.idle;
      });
    if (isTroubled || this.beat % POLL_BEATS === 0) void this.wake();
  }

  /** Looks at the volume now, or again after the present step. Resolves afterward, and never rejects. */
  wake(): Promise<void> {
    this.isDue = true;
    this.running ??= this.run();
    return this.running;
  }

  /** Resolves when no step is in progress. */
  async drain(): Promise<void> {
    await this.running;
  }

  /** Returns true if the last agreement was about the mirror in this state. */
  hasAgreedOn(mirror: Mirror): boolean {
    return this.agreed === toSummary(mirror);
  }

  /**
   * Checks everything that this host would need in order to take the volume over now.
   * @throws ControlError with the first thing that is missing
   */
  async checkTakeover(): Promise<void> {
    const { forwarding } = this.requireDevice();
    // The volume has just moved here.
    if (forwarding === null) return;
    if (this.context.isLeaving()) throw new ControlError('busy', 'it is shutting down');
    await Promise.all([forwarding.refresh(), this.context.checkStateDir()]);
    await this.checkCanServe(forwarding);
    await this.witness.checkTakeover(forwarding.record);
  }

  /** Updates the list of legs from which this host would start the mirror, if it forwards the volume. */
  async refreshLegs(): Promise<void> {
    await this.findDevice()?.forwarding?.refresh();
  }

  private async run(): Promise<void> {
    // An event is published in the middle of the change that it reports.
    await new Promise(setImmediate);
    await this.context.waitForMembers();
    while (this.isDue) {
      this.isDue = false;
      const before = this.findDevice();
      const problem = await this.step(before).then(() => null, describeError);
      // A move or a removal makes a step fail without any fault of the witness.
      if (problem !== null && this.findDevice() !== before) this.isDue = true;
      else this.setProblem(problem);
    }
    this.running = null;
  }

  private setProblem(problem: string | null): void {
    const { log } = this.context.manager;
    if (problem === this.problem) return;
    this.problem = problem;
    if (problem === null) log.info({ device: this.name }, 'the witness is ready again');
    else log.warn({ device: this.name, why: problem }, 'there is no automatic failover');
  }

  private findDevice(): Device | undefined {
    const device = this.context.manager.devices.findRunning(this.name);
    const isWatched = device !== undefined && findWatchedUuid(device) === this.mirrorUuid;
    return isWatched && device.state.kind !== 'taken-over' ? device : undefined;
  }

  private async step(device: Device | undefined): Promise<void> {
    if (device?.forwarding === null) return this.watchLegs(device);
    this.agreed = null;
    this.waitingSince = null;
    if (device !== undefined) await this.watchServer(device.forwarding);
  }

  /** The step of the serving host. */
  private async watchLegs(device: Device): Promise<void> {
    const { manager, heartbeats } = this.context;
    const delay = DELAYS.server[this.hasWriters() ? 'withWriter' : 'idle'];
    const { legs, waitsFor } = await device.runner.call('status', null);
    this.failedStart = null;
    this.waitingSince = waitsFor.length === 0 ? null : (this.waitingSince ?? this.beat);
    const isLost = (leg: string): boolean =>
      heartbeats.countUnanswered(findPeerHost(leg) ?? '') >= delay;
    const lost = legs.filter(({ leg, state }) => isActiveState(state) && isLost(leg));
    // A host that answers can also be unable to mark its leg as outdated.
    const hasWaited = this.waitingSince !== null && this.beat - this.waitingSince >= delay;
    if (lost.length > 0 || waitsFor.some(isLost) || hasWaited) {
      const vote = this.witness.checkVote(device.currentLegs.writer.number);
      await rememberRefusal(vote, device.recordWriter.legPaths);
      // This only saves the wait for the leg timeout.
      for (const { leg } of lost)
        await device.runner.call('report-host-lost', { leg }).catch(ignore(isControlError));
      await this.witness.continueWithoutLegs();
    }
    const mirror = await this.witness.agree().catch((error: unknown) => {
      this.agreed = null;
      throw error;
    });
    if (mirror === undefined) return;
    this.agreed = toSummary(mirror);
    // The guest of a lost host may now start elsewhere. If it has not, it continues when its host returns.
    for (const { host, id } of manager.server.clients.listForwarders(this.name))
      if (heartbeats.countSilent(host) >= delay) manager.server.forwarding.onYield(this.name, id);
  }

  /** The step of a forwarding host. */
  private async watchServer(forwarding: Forwarding): Promise<void> {
    const { heartbeats } = this.context;
    const { host, epoch, legs } = forwarding.record;
    if (forwarding.ownLegs.length === 0) return;
    // A host that won the vote but could not start the mirror would also stop a server that still runs.
    await this.context.checkStateDir();
    // A server that still reaches this host can serve its own writer, so only a writer here is a reason to replace it.
    const isLost = this.hasWriters()
      ? heartbeats.countUnanswered(host) >= DELAYS.forwarder.withWriter
      : heartbeats.countSilent(host) >= DELAYS.forwarder.idle;
    // A start that has failed may have fenced the server, so it is repeated although that host answers.
    if (!isLost && forwarding.problem === null) this.failedStart = null;
    const { failedStart } = this;
    if (failedStart !== null && this.beat < failedStart.beat + failedStart.delay)
      throw failedStart.error;
    if ((!isLost && failedStart === null) || this.context.isLeaving()) {
      await this.witness.peek();
      return;
    }
    await this.checkCanServe(forwarding);
    this.isTakingOver = true;
    try {
      await rememberRefusal(this.witness.takeOver({ host, epoch }), legs);
    } finally {
      this.isTakingOver = false;
    }
    await this.witness.continueWithoutLegs();
  }

  /** @throws ControlError if this forwarding host could not start the mirror alone */
  private async checkCanServe({ isRevoked, ownLegs }: Forwarding): Promise<void> {
    const { devices, context } = this.context.manager;
    if (isRevoked) throw createRevokedError(this.name, getHostName());
    const usable = await Promise.all(
      ownLegs.map((leg) => isLegUsable(devices.findRunning(leg), context.store.outdated)),
    );
    if (!usable.includes(true))
      throw new ControlError('would-lose-data', 'the leg on this host is not in sync');
  }

  private hasWriters(): boolean {
    return this.context.manager.server.clients.hasLocalWriters(this.name);
  }

  private requireDevice(): Device {
    const device = this.findDevice();
    if (device !== undefined) return device;
    throw new ControlError('no-device', `device ${this.name} has stopped`);
  }

  private createPorts(): WitnessPorts {
    const { context, name, mirrorUuid } = this;
    const { heartbeats, manager } = context;
    return {
      node: getHostName(),
      nowMs: () => Date.now(),
      listMembers: () => context.listMembers(),
      getRun: (host) => heartbeats.getRun(host),
      readMirror: async () => {
        const { forwarding, runner, currentLegs } = this.requireDevice();
        if (forwarding !== null) return undefined;
        return { ...(await runner.call('status', null)), epoch: currentLegs.writer.number };
      },
      askConsent: async (leg, witnessRuns) => {
        const target = parsePeerUri(leg);
        if (target === null) throw new ControlError('bad-leg', `leg ${leg} is not on a peer`);
        const { id } = this.requireDevice().currentLegs.writer;
        const consent = await ask(target, {
          action: 'agree',
          id,
          mirrorUuid,
          witnessRuns: [...witnessRuns],
        });
        if (target.host !== getHostName()) heartbeats.setRun(target.host, consent.run);
        return consent;
      },
      startMirror: async ({ status: { epoch } }) => {
        const device = this.requireDevice();
        if (device.forwarding === null) return;
        const { host } = device.forwarding.record;
        manager.log.warn(
          { device: name, host },
          'taking over from a lost host, as the witness allows',
        );
        await context.takeOver(device, host, epoch).catch((error: unknown) => {
          const delay = Math.min(2 * (this.failedStart?.delay ?? 0.5), MAX_RETRY_BEATS);
          this.failedStart = { error, beat: this.beat, delay };
          throw error;
        });
      },
      confirmFenced: async ({ legs = [], ifToken }) => {
        const { legManager, standings } = this.requireDevice();
        await legManager.confirmFenced(legs, ifToken);
        const host = listPeerHosts(legs).join(' ');
        manager.log.warn(
          { device: name, host },
          'continuing without a host, as the witness allows',
        );
        void standings.report();
      },
    };
  }
}

/**
 * Waits for a request to the witness. If the witness has let another host continue, `dmio failover` must
 * not forget that when the witness is down, until one of the `legs` has been connected across hosts again.
 */
async function rememberRefusal(request: Promise<void>, legs: readonly string[]): Promise<void> {
  await request.catch((error: unknown) => {
    if (isControlError(error) && ['would-lose-data', 'taken-over'].includes(error.code))
      forgetContacts(legs);
    throw error;
  });
}

function toSummary(mirror: Mirror): string {
  return [mirror.epoch, ...listInSyncLegs(mirror)].join(' ');
}
