// Simulates three hosts that move one mirror by the rules of core/handover. Messages are delayed,
// reordered, duplicated and lost, and a host can crash between any two steps. The hosts here follow
// the steps in core/handover/README.md. test/system/move runs the daemon's implementation of those steps.
import { Prng } from '../support/util/prng.ts';
import { chooseEpoch, decideContact, mayGrant } from '../../core/handover/rules.ts';
import type { HostRole, Pointer } from '../../core/handover/rules.ts';

/** The rules under test. */
interface Rules {
  readonly chooseEpoch: typeof chooseEpoch;
  readonly decideContact: typeof decideContact;
  readonly mayGrant: typeof mayGrant;
}

const RULES: Rules = { chooseEpoch, decideContact, mayGrant };
const IDS = ['a', 'b', 'c'];
const SEEDS = 500;
const STEPS = 300;

interface Host {
  /** The only state that survives a crash. */
  record: HostRole;
  /** Counts the crashes. An answer does not reach a later process. */
  boots: number;
}

class World {
  moves = 0;
  private readonly hosts = new Map<string, Host>();
  /** The owner that the servers of the legs have recorded. */
  private owner: Pointer = { holderId: 'a', epoch: 1 };
  private readonly messages: (() => void)[] = [];
  private readonly rules: Rules;
  private readonly prng: Prng;

  constructor(rules: Rules, seed: number) {
    this.rules = rules;
    this.prng = new Prng(seed);
    for (const id of IDS) {
      const record: HostRole =
        id === 'a' ? { role: 'serve', id, epoch: 1 } : { role: 'forward', id, ...this.owner };
      this.hosts.set(id, { record, boots: 0 });
    }
  }

  /** @throws Error if an invariant is violated */
  run(): void {
    for (let step = 0; step < STEPS; step++) this.step();
    // Once the faults and the moves have ended, the hosts must agree without an operator.
    for (let round = 0; round <= 2 * IDS.length; round++) {
      while (this.messages.length > 0) this.takeMessage()?.();
      for (const id of IDS) this.contact(id, null);
    }
    const servers = this.listServers();
    if (servers.length === 0) throw new Error('no host serves');
    for (const { record } of this.hosts.values())
      if (record.role === 'forward' && record.holderId !== servers[0]?.id)
        throw new Error('a forwarder does not find the server');
  }

  private step(): void {
    const id = this.prng.pick(IDS);
    const choice = this.prng.below(12);
    if (choice === 0) this.getHost(id).boots += 1;
    else if (choice === 1) this.takeMessage();
    else if (choice === 2) this.messages.push(...this.messages.slice(0, 1));
    else if (choice === 3) this.contact(id, null);
    else if (choice < 6) this.requestMove(id);
    else this.takeMessage()?.();
  }

  private requestMove(id: string): void {
    const epoch = this.rules.chooseEpoch(this.getHost(id).record.epoch, [this.owner.epoch]);
    this.contact(id, { holderId: id, epoch });
  }

  /** Asks for the state of the host that `id` points to, and for the mirror if `request` is given. */
  private contact(id: string, request: Pointer | null): void {
    const host = this.getHost(id);
    const { record, boots } = host;
    if (record.role !== 'forward') return;
    const peer = this.getHost(record.holderId);
    this.messages.push(() => {
      if (request !== null && this.rules.mayGrant(peer.record, request))
        peer.record = { role: 'forward', id: peer.record.id, ...request };
      const answer = peer.record;
      this.messages.push(() => {
        if (host.boots === boots && host.record === record) this.learn(host, answer);
      });
    });
  }

  private learn(host: Host, answer: HostRole): void {
    const { record } = host;
    if (record.role !== 'forward') return;
    const decision = this.rules.decideContact(record, answer);
    if (decision.action === 'wait') return;
    const { pointer } = decision;
    if (decision.action !== 'take') {
      if (pointer.holderId !== record.holderId || pointer.epoch !== record.epoch)
        host.record = { ...record, ...pointer };
      return;
    }
    if (this.listServers().length > 0) throw new Error('two hosts serve');
    const isRepeated = this.owner.holderId === record.id && this.owner.epoch === pointer.epoch;
    if (pointer.epoch <= this.owner.epoch && !isRepeated)
      throw new Error('the legs refuse a grant');
    this.owner = { holderId: record.id, epoch: pointer.epoch };
    // The host may crash after it has claimed the legs, and before it has replaced its record.
    if (this.prng.below(4) === 0) {
      host.boots += 1;
      return;
    }
    host.record = { role: 'serve', id: record.id, epoch: pointer.epoch };
    this.moves += 1;
  }

  private takeMessage(): (() => void) | undefined {
    if (this.messages.length === 0) return undefined;
    return this.messages.splice(this.prng.below(this.messages.length), 1)[0];
  }

  private listServers(): HostRole[] {
    return [...this.hosts.values()]
      .map(({ record }) => record)
      .filter(({ role }) => role === 'serve');
  }

  private getHost(id: string): Host {
    return this.hosts.get(id) as Host;
  }
}

/** Runs all seeds, and returns the number of completed moves. */
function simulate(rules: Rules): number {
  let moves = 0;
  for (let seed = 1; seed <= SEEDS; seed++) {
    const world = new World(rules, seed);
    world.run();
    moves += world.moves;
  }
  return moves;
}

it('never has two servers, and ends with one that every forwarder finds', () => {
  expect(simulate(RULES)).toBeGreaterThan(SEEDS);
});

const BUGS: Readonly<Record<string, Partial<Rules>>> = {
  'a forwarder believes an older pointer': {
    decideContact: (self, peer) => decideContact({ ...self, epoch: 0 }, peer),
  },
  'a forwarder takes a grant for another host': {
    decideContact(self, peer) {
      const decision = decideContact(self, peer);
      return decision.action === 'follow' ? { ...decision, action: 'take' } : decision;
    },
  },
  'a forwarder does not follow the mirror to a third host': {
    decideContact(self, peer) {
      const decision = decideContact(self, peer);
      return decision.action === 'follow' ? { action: 'wait' } : decision;
    },
  },
  'a server grants a delayed request': { mayGrant: ({ role }) => role === 'serve' },
  'a forwarder grants the mirror': {
    mayGrant: (self, request) => mayGrant({ ...self, role: 'serve' }, request),
  },
  'a server grants the epoch that it has': {
    mayGrant: (self, request) => mayGrant({ ...self, epoch: self.epoch - 1 }, request),
  },
};

it.each(Object.entries(BUGS))('detects the bug: %s', (_name, bug) => {
  expect(() => simulate({ ...RULES, ...bug })).toThrow(/serve|refuse/);
});
