// Simulates the clients of an exclusive volume on three hosts, under the rules of core/handover/rights.ts.
// The volume moves, connections break, reports are delayed and repeated, and hosts are declared lost
// although their clients live on. test/model/pair does the same with real daemons.
import { decideAccess, decideLocalAccess, mayRelease } from '../../core/handover/rights.ts';
import { Prng } from '../support/util/prng.ts';

const RULES = { decideAccess, decideLocalAccess, mayRelease };
type Rules = typeof RULES;

const SEEDS = 300;
const STEPS = 600;

class Host {
  /** A host admits at most one writer. `isStale` is known only to the checker. */
  writer: { isStale: boolean } | null = null;
  /** The hosts with the right to write, if this host serves the volume or has granted it. */
  list = new Set<Host>();
  /** What the forwarder believes. The serving host may have closed the connection. */
  link: { readonly access: 'write' | 'read'; isOpen: boolean } | null = null;
  isRevoked = false;
  hasWriterLeft = false;
  idleToken = '';
}

class World {
  readonly counts = { writes: 0, moves: 0, revocations: 0, migrations: 0 };
  private readonly hosts = [new Host(), new Host(), new Host()] as const;
  private server: Host | null = this.hosts[0];
  private grant: { readonly to: Host; readonly writers: readonly Host[] } | null = null;
  /** The connections of hosts that were declared lost. */
  private readonly lostLinks = new WeakSet();
  private idleToken = 0;
  private admitsOne = false;
  /** The number of writers that may exist at once. */
  private limit = 1;
  private readonly reports: (() => void)[] = [];
  private readonly rules: Rules;
  private readonly prng: Prng;

  constructor(rules: Rules, seed: number) {
    this.rules = rules;
    this.prng = new Prng(seed);
  }

  /** @throws Error if an invariant is violated */
  run(): void {
    const steps = [
      this.startClient,
      this.startClient,
      this.stopClient,
      this.open,
      this.open,
      this.disconnect,
      this.reportIdle,
      this.deliverReport,
      this.move,
      this.admitOne,
      this.declareLost,
    ];
    for (let step = 0; step < STEPS; step++) {
      this.prng.pick(steps)(this.prng.pick(this.hosts));
      this.check();
    }
  }

  private check(): void {
    const writers = this.hosts.filter(({ writer }) => writer?.isStale === false);
    if (writers.length > this.limit) throw new Error('there is a second writer');
    for (const host of this.hosts) {
      const canWrite = host === this.server || (host.link?.isOpen && host.link.access === 'write');
      if (host.writer === null || canWrite !== true) continue;
      if (host.writer.isStale) throw new Error('a client of a lost host writes');
      this.counts.writes += 1;
    }
  }

  private listWriters(server: Host): Host[] {
    return [...server.list, ...(server.writer === null ? [] : [server])];
  }

  /** Applies `decideAccess` to a forwarder, or to a new client of the server. */
  private apply(server: Host, host: Host): ReturnType<typeof decideAccess> {
    const rivals = this.listWriters(server).length;
    const isListed = server.list.has(host);
    const hasRival = rivals > (this.admitsOne ? 1 : 0);
    const access = this.rules.decideAccess({
      isListed,
      hasWriters: host.writer !== null,
      hasRival,
    });
    if (access !== 'write' || isListed) return access;
    this.limit = this.admitsOne && rivals === 1 ? 2 : 1;
    this.counts.migrations += this.limit - 1;
    this.admitsOne = false;
    if (host !== server) server.list.add(host);
    return access;
  }

  private readonly startClient = (host: Host): void => {
    if (host.writer !== null) return;
    const { link, isRevoked, hasWriterLeft } = host;
    const facts = { link: link?.access ?? null, hasWriters: false, isRevoked, hasWriterLeft };
    const access =
      host === this.server ? this.apply(host, host) : this.rules.decideLocalAccess(facts);
    if (access !== 'write') return;
    // A host that has not noticed its loss passes on a right that has ended.
    host.writer = { isStale: host.link !== null && this.lostLinks.has(host.link) };
  };

  private readonly stopClient = (host: Host): void => {
    // A migration ends when either of its writers leaves.
    if (host.writer?.isStale === false) this.limit = 1;
    host.hasWriterLeft ||= host.writer !== null;
    host.writer = null;
  };

  private readonly open = (host: Host): void => {
    const { server } = this;
    if (server === null || host === server || host.link !== null) return;
    if (host.hasWriterLeft && host.writer === null) return;
    this.idleToken += 1;
    const access = this.apply(server, host);
    host.isRevoked = access === 'revoked';
    if (host.isRevoked && host.writer?.isStale === false)
      throw new Error('a writer loses its right');
    this.counts.revocations += Number(host.isRevoked);
    host.link = { access: access === 'write' ? 'write' : 'read', isOpen: true };
  };

  private readonly disconnect = (host: Host): void => {
    host.link = null;
  };

  private readonly reportIdle = (host: Host): void => {
    const { server } = this;
    if (server === null || host === server || host.writer !== null || host.link !== null) return;
    const { idleToken } = host;
    this.reports.push(() => {
      if (server !== this.server) return;
      if (this.rules.mayRelease(String(this.idleToken), idleToken)) this.endRight(server, host);
      host.idleToken = String(this.idleToken);
      if (host.link === null) host.hasWriterLeft &&= server.list.has(host);
    });
  };

  private readonly deliverReport = (): void => {
    if (this.reports.length === 0) return;
    const index = this.prng.below(this.reports.length);
    this.reports[index]?.();
    if (this.prng.ratio(3, 4)) this.reports.splice(index, 1);
  };

  private endRight(server: Host, host: Host): void {
    server.list.delete(host);
    if (host.link !== null) host.link.isOpen = false;
  }

  private readonly admitOne = (): void => {
    if (this.server !== null && this.prng.ratio(1, 4))
      this.admitsOne = this.listWriters(this.server).length === 1;
  };

  /** Performs the next of the two steps of a move. */
  private readonly move = (host: Host): void => {
    const { server, grant } = this;
    if (grant !== null) {
      this.startServing(grant.to, grant.writers);
      this.counts.moves += 1;
    }
    if (server === null || host === server) return;
    const applicant = { isListed: server.list.has(host), hasWriters: host.writer !== null };
    if (this.rules.decideAccess({ ...applicant, hasRival: false }) === 'revoked') return;
    // The destination closes its connection, and admits no client until it serves.
    host.link = null;
    this.grant = { to: host, writers: this.listWriters(server) };
    this.stopServing();
  };

  private stopServing(): void {
    for (const { link } of this.hosts) if (link !== null) link.isOpen = false;
    this.server = null;
    this.admitsOne = false;
  }

  private startServing(host: Host, writers: readonly Host[]): void {
    this.server = host;
    this.grant = null;
    this.idleToken += 1;
    host.link = null;
    host.isRevoked = false;
    host.list = new Set(writers.filter((writer) => writer !== host));
  }

  private readonly declareLost = (lost: Host): void => {
    const { server } = this;
    if (server === null || !this.prng.ratio(1, 3)) return;
    if (lost !== server) {
      this.endRight(server, lost);
      this.markStale(lost);
      return;
    }
    const others = this.hosts.filter((host) => host !== lost);
    // The model excludes a second loss before the first host has learned of its own.
    const isUnaware = ({ writer, isRevoked, link }: Host): boolean =>
      (writer?.isStale === true && !isRevoked) || (link !== null && this.lostLinks.has(link));
    const taker = others.find(({ writer, isRevoked }) => writer === null || !isRevoked);
    if (taker === undefined || others.some(isUnaware)) return;
    this.markStale(lost);
    lost.isRevoked = true;
    this.stopServing();
    // The daemon drops these connections when it learns of the loss.
    for (const host of others) host.link = null;
    this.startServing(
      taker,
      others.filter(({ writer, isRevoked }) => writer !== null && !isRevoked),
    );
  };

  private markStale(host: Host): void {
    if (host.writer !== null) host.writer.isStale = true;
    if (host.link !== null) this.lostLinks.add(host.link);
  }
}

/** Runs all seeds, and returns how often each event has occurred. */
function simulate(rules: Rules): World['counts'][] {
  return Array.from({ length: SEEDS }, (_, seed) => {
    const world = new World(rules, seed + 1);
    world.run();
    return world.counts;
  });
}

it('never has a second writer beside that of a migration, and never revokes the right of a host that was not lost', () => {
  const counts = simulate(RULES);
  for (const event of ['writes', 'moves', 'revocations', 'migrations'] as const)
    expect(counts.filter((count) => count[event] > 0).length).toBeGreaterThan(SEEDS / 4);
});

const BUGS: readonly (readonly [string, Partial<Rules>, RegExp])[] = [
  [
    'the server believes a forwarder that has writers',
    { decideAccess: (one) => decideAccess({ ...one, isListed: one.isListed || one.hasWriters }) },
    /lost host writes/,
  ],
  [
    'a lost host gets its right back when there is no other writer',
    { decideAccess: (one) => decideAccess({ ...one, hasWriters: false }) },
    /lost host writes/,
  ],
  [
    'the server ignores a rival',
    { decideAccess: (one) => decideAccess({ ...one, hasRival: false }) },
    /second writer/,
  ],
  [
    'a forwarder without a connection admits a writer',
    { decideLocalAccess: (facts) => decideLocalAccess({ ...facts, hasWriters: true }) },
    /second writer|loses its right/,
  ],
  [
    'a new client inherits the right of a guest that has migrated',
    { decideLocalAccess: (facts) => decideLocalAccess({ ...facts, hasWriterLeft: false }) },
    /second writer/,
  ],
  [
    'a delayed report ends a later right',
    { mayRelease: () => true },
    /second writer|loses its right/,
  ],
];

it.each(BUGS)('detects the bug: %s', (_name, bug, error) => {
  expect(() => simulate({ ...RULES, ...bug })).toThrow(error);
});
