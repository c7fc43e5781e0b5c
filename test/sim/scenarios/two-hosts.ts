// Two hosts on one set of legs, each leg behind a server. Links are cut, packets come late, hosts are killed, and
// either may take over at any moment. The cluster is as Pacemaker's: it fences the other host before
// `dmio confirm-fenced`, and never says that for legs that were given up before.
import { SILENT_LOG, type Clock } from '../../../core/base/ports.ts';
import { Prng } from '../../../core/base/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { Bio, BioVec } from '../../../core/block/bio.ts';
import { Loop } from '../../../core/block/loop.ts';
import { REQ_OP } from '../../../core/block/op.ts';
import { DmIoClient } from '../../../core/dm-io/client.ts';
import type { LegSuperblocks } from '../../../core/mirror/superblock/leg-store.ts';
import { assembleByMaps, nativeParts, readSet } from '../../../core/mirror/assemble/load.ts';
import { isIn, type Leg } from '../../../core/mirror/legs/leg.ts';
import { detachDevice, readdLeg } from '../../../core/mirror/legs/membership.ts';
import { formatNative } from '../../../core/mirror/format/write.ts';
import { atEnd, nativeLegSectors } from '../../../core/mirror/format/layout.ts';
import { metadataOf, readLegs } from '../../../core/mirror/format/read.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { MirrorSet } from '../../../core/mirror/mirror.ts';
import { mirrorStatus } from '../../../core/mirror/status.ts';
import { above, type Writer } from '../../../core/nbd/writer.ts';
import { refuseApart } from '../../../daemon/devices/manage/resync-decision.ts';
import { at } from '../util/at.ts';
import { SimClock } from '../harness/clock.ts';
import { SimFailure } from '../harness/failure.ts';
import { uuidOf } from '../devices/native-legs.ts';
import { LegLink, LegServer } from '../net/leg-server.ts';
import { asFailure, type SimResult } from '../harness/scenario.ts';
import type { Trace } from '../harness/simulation.ts';
import { describeEvent } from '../../../core/control/event-text.ts';

const REGIONS = 8;
const REGION_SECTORS = 8;
const SECTORS = REGIONS * REGION_SECTORS;
/** Host A has leg 0, B leg 1; a third is on a machine of its own. */
const HOSTS = ['A', 'B'];
const TURNS = 30;

const runOf = (n: number): string => n.toString(16).padStart(16, '0');

export function runTwoHosts(seed: number, trace: Trace = null): SimResult {
  const pair = new Pair(seed, trace);
  try {
    pair.play();
  } catch (error) {
    return { failure: asFailure(error), events: pair.clock.happened };
  }
  return { failure: null, events: pair.clock.happened };
}

class Pair {
  readonly clock = new SimClock();
  readonly prng: Prng;
  readonly servers: readonly LegServer[];
  /** With `continue` nobody starts without all legs: nothing would keep two hosts apart. */
  readonly rule: 'continue' | 'wait-for-fence';
  /** What the cluster remembers: legs that were given up, until they are in sync again. */
  readonly givenUp = new Set<string>();
  /** Legs that a start or a re-add has taken in, until they are in sync on record. */
  readonly joining = new Set<string>();
  /** Writes are numbered. By region: the latest that a client was told of. */
  readonly told = new Array<number>(REGIONS).fill(0);
  writes = 0;
  private readonly lives = new Map<string, Life>();
  private starts = 0;
  private readonly trace: Trace;

  constructor(seed: number, trace: Trace) {
    this.prng = new Prng(seed);
    this.trace = trace;
    this.rule = this.prng.ratio(1, 6) ? 'continue' : 'wait-for-fence';
    const sectors = nativeLegSectors(SECTORS, REGION_SECTORS);
    const names = ['leg0', 'leg1', ...(this.prng.ratio(1, 3) ? ['leg2'] : [])];
    this.servers = names.map((name) => new LegServer(name, sectors, this.clock, this.prng));
  }

  say(line: string): void {
    this.trace?.(`${this.clock.nowMs().toFixed(1)} ${line}`);
  }

  play(): void {
    const { prng, clock } = this;
    this.say(`${this.servers.length} legs, ${this.rule}`);
    const first = this.lifeOn('A');
    first.create();
    this.until('the start', () => first.set !== null);
    for (let turn = 0; turn < TURNS; turn += 1) {
      for (let left = prng.below(prng.pick([10, 60, 400])); left > 0; left -= 1) clock.step();
      this.disturb(prng.pick(HOSTS));
    }
    this.end();
  }

  private disturb(host: string): void {
    const { prng, servers } = this;
    const own = at(servers, HOSTS.indexOf(host));
    const server = prng.pick(prng.ratio(1, 8) ? servers : servers.filter((one) => one !== own));
    const life = this.lives.get(host);
    const what = prng.pick([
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
    const isNeeded = ![...this.lives.values()].some(({ isServing }) => isServing);
    if (!own.isUp) {
      this.say(`${host} is up`);
      own.isUp = true;
    } else if (what === 'confirm-fenced' && life?.mayGoOnAlone === true) {
      this.kill(at(HOSTS, 1 - HOSTS.indexOf(host)));
      life.goOnAlone();
    } else if (what === 'take over' || (what === 'confirm-fenced' && isNeeded)) {
      this.lifeOn(host).assemble();
    } else if (what === 'kill') {
      this.kill(host);
    } else if (what === 'cut' && !server.cuts.has(host)) {
      this.say(`${host} is cut from ${server.name}`);
      server.cuts.set(host, []);
    } else if (what === 'heal') {
      this.say(`${host} reaches all`);
      for (const each of servers) each.heal(host);
    }
  }

  private kill(host: string): void {
    this.say(`${host} is killed`);
    this.lives.get(host)?.end('killed');
    at(this.servers, HOSTS.indexOf(host)).kill();
  }

  private lifeOn(host: string): Life {
    this.lives.get(host)?.end('started anew');
    this.starts += 1;
    const reached = this.servers.filter(({ isUp, cuts }) => isUp && !cuts.has(host));
    const writer = above(
      { id: runOf(this.starts), number: 0, host },
      reached.map(({ owner }) => owner),
    );
    const life = new Life(this, writer);
    this.lives.set(host, life);
    return life;
  }

  /** Faults stop. Who serves must get all legs in sync; then the other takes over, and finds all that was told. */
  private end(): void {
    this.say('all is healed');
    for (const server of this.servers) {
      server.isUp = true;
      for (const host of HOSTS) server.heal(host);
    }
    const lives = [...this.lives.values()];
    this.until('healing', () => lives.every((life) => life.isOver || life.isInSync));
    const last = this.lifeOn(lives.find(({ isOver }) => !isOver)?.host === 'A' ? 'B' : 'A');
    last.mayWrite = false;
    last.assemble();
    this.until('the last takeover', () => last.isInSync);
    const [first, ...others] = this.servers.map(({ bytes }) =>
      bytes.subarray(0, SECTORS * SECTOR_SIZE),
    );
    if (first === undefined || others.some((other) => Buffer.compare(first, other) !== 0)) {
      throw new SimFailure('equal legs', 'they are in sync, and differ');
    }
    for (const [region, told] of this.told.entries()) {
      judgeRead(first.subarray(region * REGION_SECTORS * SECTOR_SIZE), region, told);
    }
  }

  private until(what: string, isDone: () => boolean): void {
    const endMs = this.clock.nowMs() + 120_000;
    while (!isDone()) {
      if (!this.clock.step(endMs)) throw new SimFailure('progress', `${what} does not end`);
    }
  }
}

/** The number of the write that was read. */
function judgeRead(bytes: Uint8Array, region: number, told: number): number {
  const found = new DataView(bytes.buffer, bytes.byteOffset).getUint32(0);
  if (found >= told) return found;
  throw new SimFailure(
    'acknowledged',
    `region ${region} has write ${found}; a client was told of ${told}`,
  );
}

/** A mirror on one host, from its `assemble` on, with its client. */
class Life {
  readonly host: string;
  set: MirrorSet | null = null;
  isOver = false;
  mayWrite = true;
  private isDead = false;
  private recorder: LegSuperblocks | null = null;
  private readonly pair: Pair;
  private readonly writer: Writer;
  private readonly loop: Loop;
  private readonly clock: Clock;
  private readonly client: DmIoClient;
  private readonly links: readonly LegLink[];
  /** Regions with a request under way, and legs that are being looked at. */
  private readonly busy = new Set<number | Leg>();

  constructor(pair: Pair, writer: Writer) {
    const { clock, prng, servers } = pair;
    const ifAlive = (act: () => void) => (): void => {
      if (!this.isDead) act();
    };
    this.pair = pair;
    this.writer = writer;
    this.host = writer.host;
    const run = ifAlive(() => this.loop.run());
    this.loop = new Loop({ wake: () => clock.in(prng.below(3), run), block: () => false });
    this.clock = {
      nowMs: () => clock.nowMs(),
      after: (ms, fire) => clock.after(ms, ifAlive(fire)),
    };
    this.client = new DmIoClient(this.loop);
    this.links = servers.map((server) => new LegLink(server, writer, this.loop, clock));
  }

  get isServing(): boolean {
    return !this.isOver && this.set?.commits.isHeld !== true;
  }

  get isInSync(): boolean {
    const { set } = this;
    return set !== null && !set.commits.isBehind && mirrorStatus(set).state === 'in-sync';
  }

  get mayGoOnAlone(): boolean {
    return !this.isOver && this.set?.commits.isHeld === true && !this.isOutdated;
  }

  /** Others may have gone on without all its members. */
  private get isOutdated(): boolean {
    const members = this.set?.legs.filter(({ state }) => state === 'in-sync') ?? [];
    return members.every(({ name }) => this.pair.givenUp.has(name));
  }

  end(why: string): void {
    if (!this.isOver) this.say(`ends: ${why}`);
    this.isOver = true;
    this.isDead = true;
  }

  goOnAlone(): void {
    const legs = this.set?.hold.waitsFor ?? [];
    this.say(`gives up ${legs.map(({ name }) => name).join()}`);
    for (const { name } of legs) this.pair.givenUp.add(name);
    this.set?.hold.giveUp(legs);
  }

  create(): void {
    this.claim((links) => {
      const legs = links.map((device, i) => ({
        name: device.name,
        uuid: uuidOf(i),
        device,
        inSync: true,
      }));
      const shape = { dataSectors: SECTORS, regionSectors: REGION_SECTORS, zeroed: false };
      const made = {
        ...shape,
        uuid: uuidOf(0xabc),
        name: 'pair',
        run: runOf(0xfff),
        nowMs: 0,
        legs,
      };
      formatNative(this.client, made, () => this.start(links));
    });
  }

  assemble(): void {
    this.say('takes over');
    this.claim((links) => {
      const wanted = this.pair.rule === 'continue' ? this.links.length : 1;
      if (links.length >= wanted) this.start(links);
      else this.end('too few legs');
    });
  }

  /** First all legs that can be reached are its own; only then it reads what they say. */
  private claim(done: (links: readonly LegLink[]) => void): void {
    let left = this.links.length;
    for (const link of this.links) {
      link.connect((how) => {
        left -= 1;
        if (how === 'refused') this.end('refused');
        else if (left === 0) done(this.links.filter(({ connection }) => connection !== null));
      });
    }
  }

  private start(devices: readonly LegLink[]): void {
    const { client, loop, clock, pair } = this;
    const names = devices.map(({ name }) => name);
    const isCut = (): boolean => {
      if (devices.some(({ connection }) => connection === null)) this.end('a leg cannot be read');
      return this.isOver;
    };
    readLegs(client, devices.map(atEnd), (found) => {
      const inputs = found.map((copies, i) => ({
        name: at(names, i),
        metadata: metadataOf(copies),
      }));
      if (isCut()) return;
      assembleByMaps(client, inputs, devices, (decided) => {
        if (isCut()) return;
        if (decided.kind === 'refused') {
          const isWrong = decided.isApart === true || devices.length === this.links.length;
          if (isWrong) throw new SimFailure('split brain', decided.reason);
          this.end(decided.reason);
          return;
        }
        readSet(client, decided, devices, (assembly, map) => {
          if (isCut()) return;
          const parts = nativeParts({
            assembly,
            map,
            devices,
            names,
            run: this.writer.id,
            wallClockMs: () => 0,
          });
          this.say(`starts: ${parts.legs.map(({ state }) => state).join(' ')}`);
          this.recorder = parts.recorder;
          for (const { name, state } of parts.legs) if (isIn(state)) pair.joining.add(name);
          this.set = new MirrorSet({
            ...parts,
            ...{ name: 'pair', loop, clock, log: SILENT_LOG, readPolicy: { kind: 'round-robin' } },
            ...(parts.dirtyLog && { dirtyLog: { ...parts.dirtyLog, cleanAfterMs: 150 } }),
            onPeerLoss: pair.rule,
            isShared: () => true,
            onEvent: (event) => this.say(describeEvent(event, 'pair')),
          });
          this.set.start();
          this.work(this.set);
        });
      });
    });
  }

  private work(set: MirrorSet): void {
    const { prng, givenUp, joining } = this.pair;
    for (let left = prng.below(3); left > 0; left -= 1) this.ask(set, prng.below(REGIONS));
    for (const leg of set.legs) {
      const isInSync = leg.shownState === 'in-sync' && !set.commits.isBehind;
      const isOurs = at(this.links, leg.slot).connection?.isOpen === true;
      if (isInSync && isOurs) for (const legs of [givenUp, joining]) legs.delete(leg.name);
      if (!this.isOver && !this.busy.has(leg)) this.lookAfter(set, leg);
    }
    this.clock.after(prng.below(prng.pick([5, 100, 600])), () => this.work(set));
  }

  private ask(set: MirrorSet, region: number): void {
    const { pair } = this;
    if (this.busy.has(region)) return;
    this.busy.add(region);
    const bytes = new Uint8Array(SECTOR_SIZE);
    const before = at(pair.told, region);
    const write = this.mayWrite && pair.prng.ratio(2, 3) ? (pair.writes += 1) : 0;
    new DataView(bytes.buffer).setUint32(0, write);
    const endIo = ({ error }: Bio): void => {
      this.busy.delete(region);
      if (error !== 0) return;
      const told = write > 0 ? write : judgeRead(bytes, region, before);
      this.say(`region ${region}: ${write > 0 ? 'wrote' : 'read'} ${told}`);
      pair.told[region] = Math.max(at(pair.told, region), told);
    };
    const op = write > 0 ? REQ_OP.WRITE : REQ_OP.READ;
    const place = { sector: region * REGION_SECTORS, sectors: 1 };
    const memory = { vecs: [new BioVec(bytes, 0, SECTOR_SIZE)], vecCount: 1 };
    set.map(Object.assign(new Bio(), place, memory, { op, owner: { endIo } }));
  }

  /** As the daemon does: connects again, and takes a leg in again that is out. */
  private lookAfter(set: MirrorSet, leg: Leg): void {
    const link = at(this.links, leg.slot);
    if (link.connection === null) {
      this.busy.add(leg);
      link.connect((how) => {
        this.busy.delete(leg);
        if (how !== 'refused') return;
        // Its client goes on asking.
        this.isOver = true;
        set.stopForOtherHost(leg);
      });
    } else if (!leg.isActive && leg.inFlight === 0) {
      this.busy.add(leg);
      detachDevice(leg);
      readLegs(this.client, [atEnd(link)], (found) => {
        this.busy.delete(leg);
        const isThere = link.connection !== null && set.otherHost === null;
        if (isThere) this.readd(set, leg, metadataOf(at(found, 0)));
      });
    }
  }

  private readd(set: MirrorSet, leg: Leg, found: LegMetadata): void {
    const { joining } = this.pair;
    const history = this.recorder?.pastOf(leg.uuid ?? '') ?? null;
    const own = found.kind === 'superblock' ? found.superblock : null;
    try {
      if (own !== null && history !== null) refuseApart(leg.name, own, history);
    } catch (error) {
      if (this.isOutdated) {
        this.end('the others have gone on');
        return;
      }
      // Of three legs the one that could vouch for it may be away. Then an operator says --force.
      const hasWitness = own?.legs.some(
        ({ uuid, state }) => uuid !== leg.uuid && state === 'in-sync',
      );
      if (set.legs.length === 2 || hasWitness !== true)
        throw new SimFailure('split brain', String(error));
      joining.add(leg.name);
    }
    const strange = set.strangenessOf(leg, found);
    // One that was lost again while it joined may have been put back, for all the set knows.
    if (strange !== null && !joining.has(leg.name))
      throw new SimFailure('delta', `${leg.name}: ${strange}`);
    this.say(strange === null ? 'by a delta' : `whole: ${strange}`);
    joining.add(leg.name);
    readdLeg(set, leg, at(this.links, leg.slot), strange === null, () => undefined);
  }

  private say(line: string): void {
    this.pair.say(`${this.host}${this.writer.number}: ${line}`);
  }
}
