import { Prng } from '../../../core/base/prng.ts';
import { bytesOfSectors } from '../../../core/base/units.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { failLegByHand } from '../../../core/mirror/legs/membership.ts';
import { at } from '../util/at.ts';
import { FaultAtlas } from '../faults/atlas.ts';
import { CHECKERS } from '../checkers/all.ts';
import { disturb } from '../clients/faults.ts';
import { Cuts } from '../faults/truncation.ts';
import { diskOf } from '../util/disk-index.ts';
import { SimFailure } from '../harness/failure.ts';
import { lengthenLegs } from '../harness/grow.ts';
import { LegOperator } from '../faults/leg-operator.ts';
import { NetworkTrouble } from '../net/faults.ts';
import { MetaFaults } from '../faults/metadata-faults.ts';
import type { NativeLegs } from '../devices/native-legs.ts';
import type { SimOptions } from '../harness/options.ts';
import { reload } from '../harness/reload.ts';
import { EFFECTS, restore, type Effect, type Script } from '../runner/script.ts';
import { playStory, type SimResult } from '../harness/scenario.ts';
import { Workload } from '../harness/workload.ts';
import type { Trace, World } from '../harness/simulation.ts';

/** All of I9's patience: faults have stopped, so by then everything is healed. */
const HEAL_MS = 120_000;
const HOT_WRITES = 80;
const MAX_HOT_WRITES = 5000;
/** So often as long as it takes to write every leg once at the lowest pace. */
const HOT_PATIENCE = 4;

/** Plays one seed from the first request to a healed, cleanly stopped set. */
export function runSeed(options: SimOptions, trace: Trace = null): SimResult {
  return playStory({ ...options }, trace, (world) => new Play(world).run());
}

/** The same; `script` gets all that was done. */
export function recordSeed(options: SimOptions, script: Script): SimResult {
  return playStory({ ...options }, null, (world) => new Play(world).record(script));
}

/** Plays what was recorded, or what somebody has left of it. */
export function replayScript(options: SimOptions, script: Script, trace: Trace = null): SimResult {
  return playStory({ ...options }, trace, (world) => new Play(world).replay(script));
}

function checkScrub({ daemon }: World): void {
  const status = daemon.set.scrub.status();
  if (status === null) return;
  const [found] = status.mismatches;
  if (found !== undefined) {
    throw new SimFailure('scrub', `a mismatch nobody made: ${JSON.stringify(found)}`);
  }
}

/** A generator for each thing that is drawn, this far from the seed: what one draws changes no other. */
const GENERATORS = {
  actions: 2 ** 42,
  shapes: 2 ** 43,
  faults: 2 ** 44,
  legs: 2 ** 46,
  suspends: 2 ** 47,
  stalls: 2 ** 50,
  ghosts: 2 ** 51,
  network: 2 ** 51 + 2 ** 20,
  days: 2 ** 52 + 2 ** 21,
  wires: 2 ** 52 + 2 ** 23,
  lengths: 2 ** 52 + 2 ** 25,
} as const;
type Generators = Readonly<Record<keyof typeof GENERATORS, Prng>>;

function generatorsOf(seed: number): Generators {
  const each = Object.entries(GENERATORS).map(([name, apart]) => [name, new Prng(seed + apart)]);
  return Object.fromEntries(each) as Generators;
}

interface Act {
  /** Draws: the order of the questions is part of what a seed means. */
  readonly isDue: () => boolean;
  readonly do: () => void;
}

class Play {
  private readonly world: World;
  private readonly options: SimOptions;
  private readonly draws: Generators;
  private readonly prng: Prng;
  private readonly workload: Workload;
  private readonly atlas: FaultAtlas;
  private readonly cuts: Cuts;
  private readonly legs: LegOperator;
  private readonly meta: MetaFaults;
  private readonly network: NetworkTrouble;
  private readonly acts: Readonly<Record<Effect, Act>>;
  private script: Script | null = null;
  private actions = 0;

  constructor(world: World) {
    const { options } = world;
    this.world = world;
    this.options = options;
    this.draws = generatorsOf(options.seed);
    const { actions, shapes, faults, legs, network, lengths } = this.draws;
    this.prng = actions;
    this.workload = new Workload(options, shapes);
    this.atlas = new FaultAtlas(options, world.disks, faults);
    this.legs = new LegOperator(world, this.atlas, legs);
    this.network = new NetworkTrouble(world, this.atlas, network);
    this.cuts = new Cuts(world, this.atlas, lengths);
    this.meta = new MetaFaults(options, world.disks);
    this.acts = this.makeActs();
    world.onBio = (bio) => this.meta.sent(bio, world.rawFrom);
    world.setFile.failureRate = options.recorderFailureRate;
  }

  private makeActs(): Readonly<Record<Effect, Act>> {
    const { world, options, prng, draws } = this;
    const oneIn =
      (count = 0, from = prng) =>
      (): boolean =>
        count > 0 && from.ratio(1, count);
    const hasRoom = (): boolean => world.ops.size < options.depth;
    return {
      fault: { isDue: oneIn(options.faultEvery), do: () => this.plant() },
      crash: { isDue: oneIn(options.crashEvery), do: () => this.crash() },
      operate: { isDue: oneIn(options.operatorEvery), do: () => this.operate() },
      legs: { isDue: oneIn(options.legChangeEvery), do: () => this.legs.act() },
      rest: { isDue: oneIn(options.restEvery), do: () => world.rest() },
      scrub: { isDue: oneIn(options.scrubEvery), do: () => this.scrub() },
      suspend: { isDue: oneIn(options.suspendEvery, draws.suspends), do: () => this.suspend() },
      network: { isDue: oneIn(options.remote?.troubleEvery), do: () => this.network.act() },
      stall: { isDue: oneIn(options.stallEvery, draws.stalls), do: () => this.stall() },
      wire: { isDue: oneIn(options.clients?.troubleEvery, draws.wires), do: () => this.wire() },
      cut: { isDue: oneIn(options.cutEvery, draws.lengths), do: () => this.cuts.act() },
      call: {
        isDue: () => hasRoom() && prng.ratio(1, 2),
        do: () => world.submit(this.workload.next()),
      },
    };
  }

  run(): void {
    this.world.start();
    for (let i = 0; i < this.options.actions; i += 1) this.act();
    this.healAndStop();
  }

  record(script: Script): void {
    this.script = script;
    try {
      this.run();
    } finally {
      script.close();
    }
  }

  replay(script: Script): void {
    this.world.start();
    for (const { steps, events } of script.actions) {
      for (const { effect, generators } of steps) {
        restore(Object.values(this.draws), generators);
        this.acts[effect].do();
      }
      this.logsFail();
      this.pass(events);
    }
    this.healAndStop();
  }

  private act(): void {
    for (const effect of EFFECTS) {
      const act = this.acts[effect];
      if (act.isDue()) {
        this.script?.note(this.actions, effect, Object.values(this.draws));
        act.do();
      }
      if (effect === 'fault') this.logsFail();
    }
    const events = 1 + this.prng.below(8);
    this.script?.endAction(events);
    this.actions += 1;
    this.pass(events);
  }

  private pass(events: number): void {
    const { world } = this;
    for (let i = 0; i < events; i += 1) {
      world.advance(world.clock.nowMs() + 1000);
      if (this.meta.isCrashDue()) this.crash();
    }
  }

  /** And legs that have ended all they were given come back, as the daemon brings them back. */
  private stall(): void {
    const { world } = this;
    const { stalls } = this.draws;
    const what = this.atlas.stall(stalls);
    world.say(() => `stall: ${what}`);
    // A remote leg ends by its own time-out what its server is stuck with, also as the last one.
    for (const [i, { faults }] of world.disks.entries()) {
      if (world.sites[i] !== null && faults.stallUs > 0) at(world.disks, i).struckAt = world.step;
    }
    if (stalls.ratio(1, 3)) this.passTime();
    if (stalls.ratio(1, 2)) this.legs.readd();
  }

  /** Minutes in which clients call nothing. */
  private passTime(): void {
    const { world } = this;
    const until = world.clock.nowMs() + 60_000 * this.draws.stalls.between(1, 20);
    while (world.advance(until));
  }

  private wire(): void {
    const { world } = this;
    const what = world.front === null ? 'nothing' : disturb(world.front, this.draws.wires);
    world.say(() => `nbd: ${what}`);
  }

  private plant(): void {
    const { world } = this;
    const planted = this.atlas.plant(world);
    world.say(() => `fault: ${planted}`);
  }

  private logsFail(): void {
    const logFault = this.world.diskLog?.act() ?? null;
    if (logFault !== null) this.world.say(() => `log: ${logFault}`);
    const metaFault = this.meta.act();
    if (metaFault !== null) this.world.say(() => `metadata: ${metaFault}`);
  }

  /** `suspend`, perhaps `reload`, `resume`; clients call all the while, and the daemon may be killed. */
  private suspend(): void {
    const { world } = this;
    const { daemon } = world;
    const { suspends } = this.draws;
    const flush = suspends.ratio(3, 4);
    if (this.options.grow !== undefined) {
      lengthenLegs(world, suspends);
      if (suspends.ratio(1, 2)) world.rest();
    }
    world.say(() => `SUSPEND${flush ? '' : ' --noflush'}`);
    const suspended = this.await((done) => daemon.suspend(flush, done));
    if (suspended !== 0) {
      if (suspended > 0) world.say(() => `not suspended, errno ${suspended}`);
      return;
    }
    if (!daemon.isSuspended) throw new SimFailure('endings', 'suspended and not held');
    // A set whose legs come and go is not replaced: the daemon does one change after the other.
    if (this.options.legChangeEvery === 0 && suspends.ratio(1, 2)) {
      const reloaded = this.await((done) => reload(world, done));
      if (reloaded < 0) return;
      world.say(() => `reloaded, errno ${reloaded}`);
    }
    world.say(() => 'RESUME');
    daemon.resume();
    world.heldAt = world.step;
  }

  /** What `work` is done with; -1: the daemon was killed before. */
  private await(work: (done: (errno: number) => void) => void): number {
    const { world, options, workload } = this;
    const { suspends } = this.draws;
    let result = -1;
    work((errno) => {
      result = errno;
    });
    const isInCircles = world.patience();
    while (result < 0) {
      if (isInCircles()) throw new SimFailure('liveness', 'a suspend never ends');
      if (options.crashEvery > 0 && suspends.ratio(1, 200)) {
        this.crash();
        return -1;
      }
      if (world.ops.size < options.depth && suspends.ratio(1, 8)) world.submit(workload.next());
      world.advance();
    }
    return result;
  }

  private crash(): void {
    const { world, options, prng } = this;
    world.crash(prng.below(100) < options.powerCutPercent, this.draws.ghosts.ratio(1, 3));
    world.fence();
    this.readdSome();
    this.mischief();
    world.restart(this.drawPresence());
  }

  /** While nobody is there metadata rots, and a leg is put back to an earlier day. */
  private mischief(): void {
    const { world, options, prng } = this;
    const { native } = world;
    if (native === null) return;
    if (prng.below(100) < options.rotPercent) {
      const leg = prng.below(options.legs);
      const what = prng.ratio(1, 2) ? native.rotSuperblock(leg, prng) : native.rotMap(leg, prng);
      world.say(() => `rot on leg ${leg}: ${what}`);
    }
    const isRollback = prng.below(100) < options.rollbackPercent;
    for (let leg = 0; leg < options.legs; leg += 1) {
      if (options.atlas === 'broken' || !this.atlas.maySpare(leg)) continue;
      // What no other leg holds nobody can have back, and what is no leg is not ours.
      const isLeg = world.durable.onRecord().some(({ path }) => diskOf(path) === leg);
      if (!isLeg || native.believed().every((disk) => disk === leg)) continue;
      if (isRollback && prng.ratio(1, 2) && native.rollBack(leg, prng)) {
        world.say(() => `leg ${leg} is put back to an earlier day`);
      }
    }
    if (options.zeroed) this.putSparesBack(native);
    native.keepImages(prng);
  }

  /** A spare held anything before it was a leg, also in a set of zeros; and it may be put back to that day. */
  private putSparesBack(native: NativeLegs): void {
    const { world, options } = this;
    const { days } = this.draws;
    if (options.atlas === 'broken') return;
    for (let disk = options.legs; disk < world.disks.length; disk += 1) {
      const isLeg = world.durable.onRecord().some(({ path }) => diskOf(path) === disk);
      if (!isLeg || native.believed().every((other) => other === disk)) continue;
      if (days.below(100) < options.rollbackPercent && native.rollBack(disk, days))
        world.say(() => `spare ${disk} is put back to an earlier day`);
    }
  }

  private operate(): void {
    const { world, prng } = this;
    if (prng.ratio(1, 2)) {
      const { legs } = world.daemon.set;
      const leg = at(legs, prng.below(legs.length));
      if (!leg.isActive || !this.atlas.maySpare(diskOf(leg.name))) return;
      world.say(() => `${leg.name} is failed by hand`);
      failLegByHand(world.daemon.set, leg);
      return;
    }
    world.stopCleanly();
    this.readdSome();
    this.mischief();
    world.restart(this.drawPresence());
  }

  /** Nobody damages legs behind the daemon's back here: what a scrub finds is a lie, or ours. */
  private scrub(): void {
    const { world, options, prng } = this;
    const { scrub } = world.daemon.set;
    checkScrub(world);
    if (scrub.isRunning && prng.ratio(1, 2)) {
      scrub.stop();
      return;
    }
    const repairs = prng.below(100) < options.repairPercent;
    const fromLeg = prng.below(options.legs);
    const repair = prng.ratio(1, 2) ? 'majority' : { fromLeg };
    const refusal = scrub.begin(repairs ? repair : 'none', prng.ratio(1, 2));
    world.say(() => `scrub: ${refusal ?? 'begun'}`);
  }

  private readdSome(): void {
    const { native, setFile, disks } = this.world;
    const legs = native === null ? setFile.word.legs.length : disks.length;
    for (let i = 0; i < legs; i += 1) {
      if (this.prng.below(100) < this.options.readdPercent) this.world.durable.readd(i);
    }
  }

  private drawPresence(): boolean[] {
    const { absentPercent, latencyUs } = this.options;
    return latencyUs.map((_, i) => {
      const isAbsent = this.prng.below(100) < absentPercent;
      // A leg that is too short is none: the daemon refuses it.
      return !(isAbsent && this.atlas.maySpare(i)) && !at(this.world.disks, i).isCut;
    });
  }

  /** I9: nothing breaks any more, one region is written without end, and all must be healed. */
  private healAndStop(): void {
    const { world } = this;
    world.front?.heal();
    for (const site of world.sites) site?.heal();
    for (const disk of world.disks) {
      disk.faults.heal();
      // A leg that was cut off from a superblock is no copy, so the last one may be unreadable.
      if (this.options.atlas === 'broken' || world.native !== null) disk.faults.healLatent();
    }
    world.diskLog?.disk.faults.heal();
    world.setFile.failureRate = 0;
    world.say(() => 'faults have stopped');
    world.waitForStuck();
    this.cuts.end();
    if (this.options.remote !== null && this.options.atlas === 'broken') this.tellOfLosses();
    this.writeHot();
    const until = world.clock.nowMs() + HEAL_MS;
    while (world.advance(until));
    world.rest();
    // What was stuck has ended by now: what waited for it goes on, and the last look is over.
    const later = world.clock.nowMs() + HEAL_MS;
    if (this.options.stallEvery > 0) while (world.advance(later));
    checkScrub(world);
    for (const checker of CHECKERS) checker.converged?.(world);
    world.stopCleanly();
    if (!world.durable.isClean()) throw new SimFailure('I9', 'a healed set did not stop clean');
    world.restart(world.present);
    world.readAll();
    world.stopCleanly();
  }

  /** The last member may be a server that was away: it answers nothing until a flush has failed for it. */
  private tellOfLosses(): void {
    const { world } = this;
    world.rest();
    world.submit({ op: REQ_OP.FLUSH, flags: 0, sector: 0, sectors: 0 });
    world.rest();
  }

  private writeHot(): void {
    const { world, options } = this;
    const depth = Math.min(4, options.depth);
    const until = world.clock.nowMs() + this.patienceMs();
    for (let writes = 0; writes < HOT_WRITES || this.isHotLeft();) {
      if (writes > MAX_HOT_WRITES && world.clock.nowMs() > until) {
        throw new SimFailure('I9', 'the hot region is not healed under load');
      }
      if (world.ops.size < depth) {
        world.submit(this.workload.hotWrite());
        writes += 1;
      }
      if (!world.advance()) throw new SimFailure('liveness', 'requests under way never end');
    }
  }

  /** The hot region has its turn among all others, and clients hold resync down to its lowest pace. */
  private patienceMs(): number {
    const { sectors, latencyUs, pace } = this.options;
    return (HOT_PATIENCE * 1000 * bytesOfSectors(sectors) * latencyUs.length) / pace.min;
  }

  /** The hot region waits to be healed, and not for the timer of regions that nobody could read. */
  private isHotLeft(): boolean {
    const { set } = this.world.daemon;
    const isLeft = set.doubt.test(0) || set.legs.some((l) => l.isActive && l.outOfSync.test(0));
    return isLeft && !set.resync.waitsToRetry;
  }
}
