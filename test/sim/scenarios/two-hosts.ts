// A simulator scenario in which two hosts share one mirror, with each leg behind its own server.
// Links are cut, packets arrive late, hosts are killed, and either host may take over at any
// moment. No acknowledged write may be lost, and no split brain may arise.
//
// Each server accepts I/O from one writer, its "owner". A host takes over by connecting with a
// higher "writer epoch", a number that locks out writers with lower ones.
//
// A quarter of the seeds add intruders. A host may then start the mirror from the state directory
// of an earlier instance, as a restarted or cloned host does, and plain NBD clients try to
// overwrite the legs.
//
// The cluster manager behaves like Pacemaker. Under the `continue` policy, a mirror that loses a
// leg ejects the leg and carries on. Under the `wait-for-fence` policy, the mirror suspends I/O
// until `dmio confirm-fenced` lets it "abandon" that leg, which means to continue without it. The
// manager kills the other host before confirming. The manager never confirms for a host whose
// in-sync legs were all abandoned earlier, because the other host may have continued without those
// legs and may have newer data.
//
// With `hasPeers`, disks also fail, hosts shut down, every kill loses cached writes, and the mirrors
// mark legs as outdated (core/handover/outdating.ts). The manager knows nothing of those marks. In the
// kind `unmarked-shutdown`, a host that shuts down can store neither a mark nor a grant.
//
// This scenario does not use the general `Simulation` class. Each write
// stores an increasing number in its region.
import { SILENT_LOG, type Clock } from '../../../core/base/ports.ts';
import { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio, BioVec } from '../../../core/block/bio.ts';
import { Loop } from '../../../core/block/loop.ts';
import { REQ_FLAG, REQ_OP } from '../../../core/block/op.ts';
import { runTaskNow } from '../../../core/block/task.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { LegSuperblockStore } from '../../../core/mirror/superblock/leg-store.ts';
import {
  planAssemblyWithBitmaps,
  buildWritableOptions,
  loadMirrorBitmap,
} from '../../../core/mirror/assemble/load.ts';
import { isActiveState, type Leg } from '../../../core/mirror/legs/leg.ts';
import {
  demoteAndEjectStoppingLeg,
  ejectLegOfHost,
  reAddLeg,
} from '../../../core/mirror/legs/membership.ts';
import { writeInitialMetadata } from '../../../core/mirror/format/write.ts';
import { locateAtDeviceEnd, computeMinLegSectors } from '../../../core/mirror/format/layout.ts';
import { toLegMetadata, probeSuperblocks } from '../../../core/mirror/format/read.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { MirrorDevice } from '../../../core/mirror/mirror.ts';
import { getMirrorStatus } from '../../../core/mirror/status.ts';
import { withHigherEpoch, type Writer } from '../../../core/nbd/writer.ts';
import { describeDivergence } from '../../../daemon/legs/inspect/superblocks.ts';
import { at } from '../util/at.ts';
import { SimClock } from '../harness/clock.ts';
import { SimFailure } from '../harness/failure.ts';
import { makeUuid } from '../devices/formatted-legs.ts';
import { LegClient, LegServer } from '../net/leg-server.ts';
import { toSimFailure, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { describeEvent } from '../../../core/control/events.ts';

const REGIONS = 8;
const REGION_SECTORS = 8;
const SECTORS = REGIONS * REGION_SECTORS;
/**
 * Host A also runs the server of leg 0, and host B that of leg 1. A third leg is on a separate
 * machine.
 */
const HOSTS = ['A', 'B'];
/** The number of random faults or cluster actions in a run. */
const TURNS = 30;

/** Formats `n` as the ID of an incarnation, which is one activation of the mirror. */
const makeIncarnationId = (n: number): string => n.toString(16).padStart(16, '0');

export function runOutdating(seed: number, trace: Trace = null): SimResult {
  return runTwoHosts(seed, trace, 'outdating');
}

export function runUnmarkedShutdown(seed: number, trace: Trace = null): SimResult {
  return runTwoHosts(seed, trace, 'unmarked-shutdown');
}

type Variant = 'managed' | 'outdating' | 'unmarked-shutdown';

/** Runs the scenario for one seed. */
export function runTwoHosts(
  seed: number,
  trace: Trace = null,
  variant: Variant = 'managed',
): SimResult {
  const cluster = new Cluster(seed, trace, variant);
  try {
    cluster.run();
  } catch (error) {
    return { failure: toSimFailure(error), events: cluster.clock.eventCount };
  }
  return { failure: null, events: cluster.clock.eventCount };
}

/** The leg servers, the cluster manager and the fault injection. */
class Cluster {
  readonly clock = new SimClock();
  readonly prng: Prng;
  readonly servers: readonly LegServer[];
  /**
   * With `continue`, a takeover requires all legs, because nothing else would prevent a split
   * brain.
   */
  readonly peerLossPolicy: 'continue' | 'wait-for-fence';
  /** The legs that a host has abandoned and that are not in sync again yet. */
  readonly abandonedLegs = new Set<string>();
  /**
   * The legs that a start or a re-add has put into service, until the metadata shows them as in
   * sync.
   */
  readonly resyncingLegs = new Set<string>();
  /**
   * For each region, the number of the latest write that a client has seen acknowledged or has
   * read.
   */
  readonly ackedWrites = new Array<number>(REGIONS).fill(0);
  writeCount = 0;
  readonly hasPeers: boolean;
  private readonly instances = new Map<string, MirrorInstance>();
  private startCount = 0;
  private readonly hasIntruders: boolean;
  private readonly trace: Trace;
  private readonly variant: Variant;

  constructor(seed: number, trace: Trace, variant: Variant) {
    const hasPeers = variant !== 'managed';
    this.variant = variant;
    this.hasPeers = hasPeers;
    this.prng = new Prng(seed);
    this.trace = trace;
    this.hasIntruders = !hasPeers && seed % 4 === 3;
    this.peerLossPolicy = !hasPeers && this.prng.ratio(1, 6) ? 'continue' : 'wait-for-fence';
    const sectors = computeMinLegSectors(SECTORS, REGION_SECTORS);
    const names = ['leg0', 'leg1', ...(!hasPeers && this.prng.ratio(1, 3) ? ['leg2'] : [])];
    this.servers = names.map((name) => new LegServer(name, sectors, this.clock, this.prng));
  }

  log(line: string): void {
    this.trace?.(`${this.clock.nowMs().toFixed(1)} ${line}`);
  }

  /**
   * Creates the mirror on host A, alternates between letting time pass and injecting a fault, and
   * then verifies the recovery.
   */
  run(): void {
    const { prng, clock } = this;
    this.log(`${this.servers.length} legs, ${this.peerLossPolicy}`);
    if (this.hasIntruders) for (const server of this.servers) this.runPlainClient(server);
    const first = this.startInstance('A');
    first.create();
    this.runUntil('the start', () => first.mirror !== null);
    for (let turn = 0; turn < TURNS; turn += 1) {
      for (let remaining = prng.below(prng.pick([10, 60, 400])); remaining > 0; remaining -= 1)
        clock.step();
      if (this.hasPeers && prng.ratio(1, 3)) this.injectPeerFault(prng.pick(HOSTS));
      else this.injectFault(prng.pick(HOSTS));
      if (this.hasIntruders && prng.ratio(1, 3)) this.injectIntruder(prng.pick(HOSTS));
    }
    this.recoverAndVerify();
  }

  /**
   * Boots `host` if it is down. Otherwise picks one of these actions, and skips it if it does not
   * apply:
   *
   * - Cut the host's link to one server, or heal all of its links.
   * - Kill the host, or make it take over the mirror.
   * - If the host's mirror is waiting for fencing, kill the other host and confirm the fencing. If
   *   confirming is not allowed (`canConfirmFenced`) and no host is serving, take over instead.
   */
  private injectFault(host: string): void {
    const { prng, servers } = this;
    const localServer = at(servers, HOSTS.indexOf(host));
    const server = prng.pick(
      prng.ratio(1, 8) ? servers : servers.filter((candidate) => candidate !== localServer),
    );
    const instance = this.instances.get(host);
    const fault = prng.pick([
      'cut',
      'cut',
      'heal',
      'heal',
      'heal',
      'kill',
      'take over',
      'confirm-fenced',
      'confirm-fenced',
    ]);
    const isUnserved = ![...this.instances.values()].some(({ isServing }) => isServing);
    if (!localServer.isUp) {
      this.log(`${host} is up`);
      localServer.isUp = true;
    } else if (fault === 'confirm-fenced' && instance?.canConfirmFenced === true) {
      this.kill(at(HOSTS, 1 - HOSTS.indexOf(host)));
      instance.confirmFenced();
    } else if (fault === 'take over' || (fault === 'confirm-fenced' && isUnserved)) {
      this.startInstance(host).assemble();
    } else if (fault === 'kill') {
      this.kill(host);
    } else if (fault === 'cut' && !server.partitions.has(host)) {
      this.log(`${host} is cut from ${server.name}`);
      server.partitions.set(host, []);
    } else if (fault === 'heal') {
      this.log(`${host} reaches all`);
      for (const target of servers) target.healPartition(host);
    }
  }

  /**
   * Starts a plain client on one server, or starts the mirror on `host` with the writer ID and
   * epoch of an existing instance. That is a restart if the instance is the host's own, and
   * otherwise a clone.
   */
  private injectIntruder(host: string): void {
    const { prng, servers } = this;
    if (prng.ratio(1, 3)) this.runPlainClient(prng.pick(servers));
    else if (at(servers, HOSTS.indexOf(host)).isUp) {
      const original = prng.pick([...this.instances.values()]);
      this.log(`${host} starts with the state directory of ${original.host}`);
      this.startInstance(host, original.writer).assemble();
    }
  }

  /** Fails or repairs the host's disk, restarts its mirror, or shuts the host down. */
  private injectPeerFault(host: string): void {
    const slot = HOSTS.indexOf(host);
    const [server, own] = [at(this.servers, slot), this.instances.get(host)];
    if (!server.isUp) return;
    const fault = server.isDiskFailed
      ? 'repair'
      : this.prng.pick(['disk failure', 'restart', 'shutdown']);
    this.log(`${host}: ${fault}`);
    if (fault === 'repair') server.isDiskFailed = false;
    else if (fault === 'disk failure') server.failDisk();
    else if (fault === 'restart') this.startInstance(host, own?.writer).assemble();
    else if (this.variant === 'unmarked-shutdown') this.shutDownUnmarked(host);
    else {
      const { mirror, isServing } = this.instances.get(at(HOSTS, 1 - slot)) ?? {};
      const leg = mirror?.legs[slot];
      if (isServing && mirror && leg?.isActive) ejectLegOfHost(mirror, leg, 'host-stopped');
      for (let left = this.prng.below(100); left > 0; left -= 1) this.clock.step();
      this.kill(host);
    }
  }

  /**
   * Shuts down a host with a read-only state directory, in either role. The power fails at a random point.
   * Because the grant is not stored, a later `restart` of the host runs the mirror with its old epoch.
   */
  private shutDownUnmarked(host: string): void {
    const slot = HOSTS.indexOf(host);
    const [server, other] = [at(this.servers, slot), at(HOSTS, 1 - slot)];
    const instance = [...this.instances.values()].find(({ isServing }) => isServing);
    const leg = instance?.mirror?.legs[slot];
    const grant = (hasLeft: boolean): void => {
      if (!hasLeft || instance?.host !== host || !at(this.servers, 1 - slot).isUp) return;
      instance.terminate('granted');
      this.startInstance(other).assemble();
    };
    server.isStateReadOnly = true;
    if (instance?.mirror && leg?.isActive) demoteAndEjectStoppingLeg(instance.mirror, leg, grant);
    for (let left = this.prng.below(this.prng.pick([30, 300])); left > 0; left -= 1)
      this.clock.step();
    this.kill(host);
    server.isStateReadOnly = false;
    if (this.prng.ratio(1, 4)) this.kill(other);
  }

  /** Overwrites the first sector of the leg repeatedly, for as long as the server allows that. */
  private runPlainClient(server: LegServer): void {
    const connection = server.acceptPlainClient();
    if (connection === null) return;
    const write = (): void => server.serve(connection, 0, new Uint8Array(SECTOR_SIZE), write);
    write();
  }

  /** Kills the host, including both its mirror instance and the leg server that runs on it. */
  private kill(host: string): void {
    this.log(`${host} is killed`);
    this.instances.get(host)?.terminate('killed');
    at(this.servers, HOSTS.indexOf(host)).kill();
    if (this.hasPeers) at(this.servers, HOSTS.indexOf(host)).dropCache();
  }

  /**
   * Replaces the host's mirror instance with a new one. The instance gets the ID and epoch of
   * `recorded` if that is given, and otherwise an epoch above that of every reachable server's owner.
   */
  private startInstance(host: string, recorded?: Writer): MirrorInstance {
    this.instances.get(host)?.terminate('restarted');
    this.startCount += 1;
    const reachable = this.servers.filter(({ isUp, partitions }) => isUp && !partitions.has(host));
    const activation = makeIncarnationId(this.startCount);
    const owners = reachable.map(({ owner }) => owner);
    const identity =
      recorded ?? withHigherEpoch({ id: activation, activation, number: 0, host }, owners);
    const writer = { ...identity, activation, host };
    const instance = new MirrorInstance(this, writer);
    this.instances.set(host, instance);
    return instance;
  }

  /**
   * Ends all faults and waits for the serving host to resync all legs. The other host then takes
   * over, and all legs must be identical and contain every acknowledged write.
   */
  private recoverAndVerify(): void {
    this.log('faults have stopped');
    for (const server of this.servers) {
      server.isUp = true;
      server.isDiskFailed = false;
      for (const host of HOSTS) server.healPartition(host);
    }
    // The claim of a killed host may still be in flight, and would compete with the last takeover.
    const endMs = this.clock.nowMs() + 1000;
    while (this.hasPeers && this.clock.step(endMs));
    const instances = [...this.instances.values()];
    this.runUntil('the recovery', () =>
      instances.every((instance) => instance.isStopped || instance.isInSync),
    );
    const last = this.startInstance(
      instances.find(({ isStopped }) => !isStopped)?.host === 'A' ? 'B' : 'A',
    );
    last.mayWrite = false;
    last.assemble();
    this.runUntil('the last takeover', () => last.isInSync);
    this.runUntil('the outdating', () => this.servers.every(({ mark }) => mark === null));
    const [first, ...others] = this.servers.map(({ bytes }) =>
      bytes.subarray(0, SECTORS * SECTOR_SIZE),
    );
    if (first === undefined || others.some((other) => Buffer.compare(first, other) !== 0)) {
      throw new SimFailure('equal legs', 'the legs are in sync, but their data differs');
    }
    for (const [region, acked] of this.ackedWrites.entries()) {
      checkRead(first.subarray(region * REGION_SECTORS * SECTOR_SIZE), region, acked);
    }
  }

  /** Runs the clock until `isDone` returns true. Fails the run after two simulated minutes. */
  private runUntil(label: string, isDone: () => boolean): void {
    const endMs = this.clock.nowMs() + 120_000;
    while (!isDone()) {
      if (!this.clock.step(endMs)) throw new SimFailure('progress', `${label} does not end`);
    }
  }
}

/**
 * Returns the write number stored in `bytes`.
 * @throws SimFailure if that write is older than the acknowledged write `acked`.
 */
function checkRead(bytes: Uint8Array, region: number, acked: number): number {
  const actual = new DataView(bytes.buffer, bytes.byteOffset).getUint32(0);
  if (actual >= acked) return actual;
  throw new SimFailure(
    'acknowledged',
    `region ${region} has write ${actual}, but write ${acked} was acknowledged`,
  );
}

/** One activation of the mirror on one host, together with its client workload. */
class MirrorInstance {
  readonly host: string;
  mirror: MirrorDevice | null = null;
  /**
   * True once the instance was terminated or has noticed a takeover. After a takeover, its loop and
   * its client keep running.
   */
  isStopped = false;
  mayWrite = true;
  private isDead = false;
  private store: LegSuperblockStore | null = null;
  private readonly cluster: Cluster;
  readonly writer: Writer;
  private readonly loop: Loop;
  private readonly clock: Clock;
  private readonly client: DmIoClient;
  private readonly links: readonly LegClient[];
  /** The regions with a request in flight, and the legs that are being reconnected or probed. */
  private readonly busy = new Set<number | Leg>();

  constructor(cluster: Cluster, writer: Writer) {
    const { clock, prng, servers } = cluster;
    const ifAlive = (action: () => void) => (): void => {
      if (!this.isDead) action();
    };
    this.cluster = cluster;
    this.writer = writer;
    this.host = writer.host;
    const run = ifAlive(() => {
      this.loop.run();
      if (this.mirror !== null) this.recordOwnLeg(this.mirror);
    });
    this.loop = new Loop({ wake: () => clock.schedule(prng.below(3), run), block: () => false });
    this.clock = {
      nowMs: () => clock.nowMs(),
      after: (ms, fire) => clock.after(ms, ifAlive(fire)),
    };
    this.client = new DmIoClient(this.loop);
    this.links = servers.map((server) => new LegClient(server, writer, this.loop, clock));
  }

  /**
   * True if the instance is neither stopped nor waiting for fencing. This includes an instance that
   * is still starting.
   */
  get isServing(): boolean {
    return !this.isStopped && this.mirror?.updateQueue.isSuspended !== true;
  }

  get isInSync(): boolean {
    const { mirror } = this;
    return (
      mirror !== null &&
      !mirror.updateQueue.blocksWrites &&
      getMirrorStatus(mirror).state === 'in-sync'
    );
  }

  /**
   * True if the instance is waiting for fencing and has an in-sync leg that no host has abandoned.
   */
  get canConfirmFenced(): boolean {
    return !this.isStopped && this.mirror?.updateQueue.isSuspended === true && !this.isOutdated;
  }

  /**
   * Whether all in-sync legs of this instance were abandoned, so that another host may have newer
   * data.
   */
  private get isOutdated(): boolean {
    const inSyncLegs = this.mirror?.legs.filter(({ state }) => state === 'in-sync') ?? [];
    return inSyncLegs.every(({ name }) => this.cluster.abandonedLegs.has(name));
  }

  /** Kills the instance. Its loop and timers never run again. */
  terminate(reason: string): void {
    if (!this.isStopped) this.log(`ends: ${reason}`);
    this.isStopped = true;
    this.isDead = true;
  }

  /** Abandons the legs for which the mirror is waiting, as `dmio confirm-fenced` does. */
  confirmFenced(): void {
    const legs = this.mirror?.peerLossGate.awaitedLegs ?? [];
    this.log(`abandons ${legs.map(({ name }) => name).join()}`);
    for (const { name } of legs) this.cluster.abandonedLegs.add(name);
    this.mirror?.peerLossGate.abandonLegs(legs);
  }

  /** Formats the legs and starts the new mirror. */
  create(): void {
    this.acquireLegs((links) => {
      const legs = links.map((device, i) => ({
        name: device.name,
        uuid: makeUuid(i),
        device,
        inSync: true,
      }));
      const geometry = { dataSectors: SECTORS, regionSectors: REGION_SECTORS, zeroed: false };
      const spec = {
        ...geometry,
        uuid: makeUuid(0xabc),
        name: 'pair',
        run: makeIncarnationId(0xfff),
        nowMs: 0,
        legs,
      };
      runTaskNow(writeInitialMetadata(this.client, spec), () => this.start(links));
    });
  }

  /** Takes over the mirror, or terminates if too few legs are reachable. */
  assemble(): void {
    this.log('takes over');
    this.acquireLegs((links) => {
      const requiredLegs = this.cluster.peerLossPolicy === 'continue' ? this.links.length : 1;
      if (links.length >= requiredLegs) this.start(links);
      else this.terminate('too few legs');
    });
  }

  /**
   * Connects to all reachable legs and passes them to `done`. Connecting locks out the previous
   * writer, so it must precede reading the superblocks. If a server refuses the connection because
   * it has a newer owner, terminates the instance instead.
   */
  private acquireLegs(done: (links: readonly LegClient[]) => void): void {
    let remaining = this.links.length;
    for (const link of this.links) {
      link.connect('claim', (outcome) => {
        remaining -= 1;
        if (outcome === 'refused') this.terminate('refused');
        else if (remaining === 0) done(this.links.filter(({ connection }) => connection !== null));
      });
    }
  }

  /**
   * Assembles the mirror from `devices` and starts the workload. A refusal fails the run if it
   * reports a split brain or if all legs are present. After any other refusal, or if a leg
   * disconnects during the assembly, the instance terminates.
   */
  private start(devices: readonly LegClient[]): void {
    const { client, loop, clock, cluster } = this;
    const names = devices.map(({ name }) => name);
    const abortIfDisconnected = (): boolean => {
      if (devices.some(({ connection }) => connection === null))
        this.terminate('a leg cannot be read');
      return this.isStopped;
    };
    runTaskNow(probeSuperblocks(client, devices.map(locateAtDeviceEnd)), (probed) => {
      const inputs = probed.map((copies, i) => ({
        name: at(names, i),
        metadata: toLegMetadata(copies),
      }));
      if (abortIfDisconnected()) return;
      runTaskNow(planAssemblyWithBitmaps(client, inputs, devices), (planned) => {
        if (abortIfDisconnected()) return;
        if (planned.kind === 'refused') {
          const isUnexpected =
            planned.isSplitBrain === true || devices.length === this.links.length;
          if (isUnexpected) throw new SimFailure('split brain', planned.reason);
          this.terminate(planned.reason);
          return;
        }
        const isOutdated = inputs.every(
          ({ name, metadata }) =>
            metadata.kind === 'superblock' &&
            cluster.servers.some((one) => one.name === name && one.isOutdated(metadata.superblock)),
        );
        if (
          isOutdated &&
          planned.legs.some(
            ({ entry, state }) => isActiveState(entry.state) && !isActiveState(state),
          )
        ) {
          this.terminate('the leg is outdated');
          return;
        }
        runTaskNow(loadMirrorBitmap(client, planned, devices), (bitmap) => {
          if (abortIfDisconnected()) return;
          const parts = buildWritableOptions({
            assembly: planned,
            bitmap,
            devices,
            names,
            run: this.writer.activation,
            wallClockMs: () => 0,
          });
          this.log(`starts: ${parts.legs.map(({ state }) => state).join(' ')}`);
          this.store = parts.superblockStore;
          for (const { name, state } of parts.legs)
            if (isActiveState(state)) cluster.resyncingLegs.add(name);
          this.mirror = new MirrorDevice({
            ...parts,
            ...{ name: 'pair', loop, clock, log: SILENT_LOG, readPolicy: { kind: 'round-robin' } },
            ...(parts.dirtyLog && { dirtyLog: { ...parts.dirtyLog, cleanAfterMs: 150 } }),
            onPeerLoss: cluster.peerLossPolicy,
            isShared: () => true,
            onEvent: (event) => this.log(describeEvent(event, 'pair')),
          });
          this.mirror.start();
          this.runWorkload(this.mirror);
        });
      });
    });
  }

  /**
   * Submits up to two requests, updates the cluster's view of the legs, tries to recover lost legs,
   * and reschedules itself.
   */
  private runWorkload(mirror: MirrorDevice): void {
    const { prng, abandonedLegs, resyncingLegs } = this.cluster;
    for (let remaining = prng.below(3); remaining > 0; remaining -= 1)
      this.submitRequest(mirror, prng.below(REGIONS));
    for (const leg of mirror.legs) {
      const isInSync = leg.reportedState === 'in-sync' && !mirror.updateQueue.blocksWrites;
      const isConnected = at(this.links, leg.slot).connection?.isOpen === true;
      if (isInSync && isConnected)
        for (const legs of [abandonedLegs, resyncingLegs]) legs.delete(leg.name);
      if (!this.isStopped && this.cluster.hasPeers) this.reportStanding(mirror, leg);
      if (!this.isStopped && !this.busy.has(leg)) this.recoverLeg(mirror, leg);
    }
    this.clock.after(prng.below(prng.pick([5, 100, 600])), () => this.runWorkload(mirror));
  }

  /** Sends a report to the host of the leg. The report and its answer can each be delayed for seconds. */
  private reportStanding({ peerLossGate, updateQueue }: MirrorDevice, leg: Leg): void {
    const {
      writer,
      host,
      cluster: { servers, prng, clock },
    } = this;
    const [server, standing] = [at(servers, leg.slot), peerLossGate.getStanding(leg)];
    if (standing === null) return;
    const { transitionCount } = leg;
    const version = {
      mirrorUuid: makeUuid(0xabc),
      run: writer.activation,
      generation: updateQueue.generation,
    };
    const send = (via: Clock, deliver: () => void): void =>
      server.transmit(host, () => via.after(prng.ratio(1, 4) ? prng.below(3000) : 0, deliver));
    send(clock, () => {
      if (!server.isUp || !server.recordStanding({ ...version, standing, writer })) return;
      this.log(`${leg.name} was ${standing} at generation ${version.generation}`);
      if (standing === 'awaited')
        send(this.clock, () => {
          const before = peerLossGate.getStanding(leg);
          peerLossGate.onLegOutdated(leg, transitionCount);
          const isUnmarked = server.mark === null && server.owner?.activation === writer.activation;
          if (isUnmarked && peerLossGate.getStanding(leg) !== before)
            throw new SimFailure('outdated', `${leg.name} was abandoned without a mark`);
        });
    });
  }

  /** Notes what the mirror state file of this host says about the host's own leg. */
  private recordOwnLeg({ updateQueue }: MirrorDevice): void {
    const own = HOSTS.indexOf(this.host);
    const isAlone = updateQueue.lastCommitted?.legs.every(
      ({ slot, state }) => slot === own || state !== 'in-sync',
    );
    if (isAlone !== undefined)
      at(this.cluster.servers, own).soleWriterId = isAlone ? this.writer.id : null;
  }

  /**
   * Reads or writes the first sector of the region, unless the region has a request in flight. A
   * read must not return an older write than was acknowledged before its submission. A successful
   * request updates `ackedWrites`, and a failed one is ignored.
   */
  private submitRequest(mirror: MirrorDevice, region: number): void {
    const { cluster } = this;
    if (this.busy.has(region)) return;
    this.busy.add(region);
    const bytes = new Uint8Array(SECTOR_SIZE);
    const ackedBefore = at(cluster.ackedWrites, region);
    const writeNumber = this.mayWrite && cluster.prng.ratio(2, 3) ? (cluster.writeCount += 1) : 0;
    new DataView(bytes.buffer).setUint32(0, writeNumber);
    const isFua = cluster.hasPeers && writeNumber % 2 === 1;
    const endIo = ({ error }: Bio): void => {
      this.busy.delete(region);
      if (error !== 0) return;
      const observed = writeNumber > 0 ? writeNumber : checkRead(bytes, region, ackedBefore);
      this.log(`region ${region}: ${writeNumber > 0 ? 'wrote' : 'read'} ${observed}`);
      // A power cut may take back any other write, even after it has been read.
      if (cluster.hasPeers && !isFua) return;
      cluster.ackedWrites[region] = Math.max(at(cluster.ackedWrites, region), observed);
    };
    const op = writeNumber > 0 ? REQ_OP.WRITE : REQ_OP.READ;
    const range = { sector: region * REGION_SECTORS, sectors: 1 };
    const memory = { vecs: [new BioVec(bytes, 0, SECTOR_SIZE)], vecCount: 1 };
    mirror.map(
      Object.assign(new Bio(), range, memory, {
        op,
        flags: isFua ? REQ_FLAG.FUA : REQ_FLAG.NONE,
        owner: { endIo },
      }),
    );
  }

  /**
   * Reconnects a disconnected leg or re-adds an ejected one, as the daemon does. If the server
   * refuses the connection, another host has taken over, and the mirror is stopped.
   */
  private recoverLeg(mirror: MirrorDevice, leg: Leg): void {
    const link = at(this.links, leg.slot);
    if (link.connection === null) {
      this.busy.add(leg);
      link.connect(leg.isActive ? 'reconnect' : 'claim', (outcome) => {
        this.busy.delete(leg);
        if (outcome !== 'refused') return;
        // Stop the mirror, because another host has taken over. Keep the instance alive, so that
        // its client keeps sending requests.
        this.isStopped = true;
        mirror.stopAfterTakeover(leg);
      });
    } else if (!leg.isActive && leg.inFlight === 0) {
      this.busy.add(leg);
      leg.detachDevice();
      runTaskNow(probeSuperblocks(this.client, [locateAtDeviceEnd(link)]), (probed) => {
        this.busy.delete(leg);
        const isReachable = link.connection !== null && mirror.takeoverMessage === null;
        if (isReachable) this.reAdd(mirror, leg, toLegMetadata(at(probed, 0)));
      });
    }
  }

  /**
   * Re-adds a leg whose superblock has been read. Fails the run if the leg needs a full resync
   * although it was not already resyncing. Also fails the run if the leg has diverged (was
   * activated separately), with two exceptions:
   *
   * - If another host may have newer data, this instance terminates instead.
   * - With three legs, a leg whose superblock lists another leg as in sync is re-added anyway, as
   *   an operator would do with `--force`.
   */
  private reAdd(mirror: MirrorDevice, leg: Leg, metadata: LegMetadata): void {
    const { resyncingLegs } = this.cluster;
    const { store } = this;
    if (store === null) throw new Error('the mirror has not been started');
    const lineage = store.getLineage(leg.uuid ?? '');
    const onLeg = metadata.kind === 'superblock' ? metadata.superblock : null;
    const divergence =
      metadata.kind === 'superblock' && lineage !== null
        ? describeDivergence(metadata, lineage)
        : null;
    if (divergence !== null) {
      if (this.isOutdated) {
        this.terminate('another host has newer data');
        return;
      }
      // With three legs, re-add an apparently diverged leg if its superblock lists another leg as
      // in sync, as an operator would with `--force`. Ruling out divergence may require the
      // superblock of the third leg, which may be unreachable.
      const listsOtherInSync = onLeg?.legs.some(
        ({ uuid, state }) => uuid !== leg.uuid && state === 'in-sync',
      );
      if (mirror.legs.length === 2 || listsOtherInSync !== true)
        throw new SimFailure('split brain', `leg ${leg.name} ${divergence}`);
      resyncingLegs.add(leg.name);
    }
    const fullResyncReason = store.findFullResyncReason(leg, metadata);
    if (fullResyncReason === null) store.adoptSuperblock(leg, metadata);
    // Fail if the leg needs a full resync, unless it was disconnected again during a resync. Such a
    // leg may look as if it had been restored from an old image.
    if (fullResyncReason !== null && !resyncingLegs.has(leg.name))
      throw new SimFailure('bitmap resync', `${leg.name}: ${fullResyncReason}`);
    this.log(fullResyncReason === null ? 'bitmap resync' : `full resync: ${fullResyncReason}`);
    resyncingLegs.add(leg.name);
    reAddLeg(mirror, leg, at(this.links, leg.slot), fullResyncReason === null, () => undefined);
  }

  private log(line: string): void {
    this.cluster.log(`${this.host}${this.writer.number}: ${line}`);
  }
}
