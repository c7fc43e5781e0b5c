// Checks the witness with the simulator, and the simulator with injected bugs.
import type { WitnessMember, WitnessRecord } from '../../../core/failover/witness.ts';
import { findPeerHost } from '../../../core/control/leg-name.ts';
import { IS_LONG_RUN } from '../../support/long-run.ts';
import { Simulation, type Bug } from './simulator.ts';

const RUNS = IS_LONG_RUN ? 20_000 : 300;
const MAX_RUNS_PER_BUG = 20_000;

function changeMembers(change: (member: WitnessMember) => Partial<WitnessMember>): Bug {
  return (ports) => ({
    listMembers: () => ports.listMembers().map((member) => ({ ...member, ...change(member) })),
  });
}

/** Each bug comes with a seed that catches it, where the search starts. */
const BUGS: readonly (readonly [string, number, Bug])[] = [
  ['a record keeps its vote when etcd restarts', 10009, changeMembers(() => ({ run: 'etcd' }))],
  [
    'a vote is not followed by a check of the run',
    3602,
    changeMembers(() => ({ verifyRun: () => Promise.resolve() })),
  ],
  [
    'a copy of a record has a vote',
    13085,
    changeMembers((member) => ({
      async read(key) {
        const stored = await member.read(key);
        if (stored.value === null) return stored;
        const seal = `${stored.createRevision}/${stored.writeCount}`;
        const record: WitnessRecord = { ...(JSON.parse(stored.value) as WitnessRecord), seal };
        return { ...stored, value: JSON.stringify(record) };
      },
    })),
  ],
  [
    'a write replaces a record that has changed',
    5554,
    changeMembers((member) => ({
      async swap(key, _, value) {
        const { version, createRevision, writeCount } = await member.read(key);
        const seal = `${createRevision}/${writeCount + 1}`;
        const record = { ...(JSON.parse(value ?? '') as WitnessRecord), seal };
        return member.swap(key, version, JSON.stringify(record));
      },
    })),
  ],
  [
    'a record keeps its vote when a host restarts',
    1261,
    (ports) => ({
      getRun: () => 'host',
      askConsent: async (...args) => ({ ...(await ports.askConsent(...args)), run: 'host' }),
    }),
  ],
  [
    'a server writes the record without consent',
    2556,
    (ports) => ({
      askConsent: (leg) =>
        Promise.resolve({ run: ports.getRun(findPeerHost(leg) ?? '') ?? '', serial: 0 }),
    }),
  ],
  [
    'an agreement ignores a leg that fails during the consent',
    14086,
    (ports) => {
      let last: Awaited<ReturnType<typeof ports.readMirror>>;
      let hasAsked = false;
      return {
        askConsent: (...args) => ports.askConsent(...args).finally(() => (hasAsked = true)),
        async readMirror() {
          if (!hasAsked) last = await ports.readMirror();
          hasAsked = false;
          return last;
        },
      };
    },
  ],
  [
    'a host takes over with a leg that is not listed',
    103,
    changeMembers((member) => ({
      async read(key) {
        const stored = await member.read(key);
        if (stored.value === null) return stored;
        const inSync = ['a', 'b', 'c'].map((host) => `peer://${host}/leg`);
        const record = { ...(JSON.parse(stored.value) as WitnessRecord), inSync };
        return { ...stored, value: JSON.stringify(record) };
      },
    })),
  ],
];

describe('the witness', () => {
  it(
    `loses no acknowledged write in ${RUNS} runs`,
    async () => {
      let failovers = 0;
      for (let seed = 0; seed < RUNS; seed++) {
        const { violation, trace, hasFailedOver } = await new Simulation(seed).run();
        if (violation) throw new Error(`seed ${seed}: ${violation}\n${trace.join('\n')}`);
        failovers += Number(hasFailedOver);
      }
      expect(failovers).toBeGreaterThan(RUNS / 50);
    },
    RUNS * 800,
  );

  it.each(BUGS)('is unsafe if %s', async (_, firstSeed, bug) => {
    let violation: string | undefined;
    for (let run = 0; run < MAX_RUNS_PER_BUG && violation === undefined; run++)
      ({ violation } = await new Simulation(firstSeed + run, bug).run());
    expect(violation).toMatch(/acknowledge/);
  });
});
