// Checks the failover protocol with the simulator, and the simulator with injected bugs.
import type { Volume } from '../../../../kubernetes/api/resources.ts';
import type { Ports } from '../../../../kubernetes/rules/protocol.ts';
import { Simulation, type Bug } from './simulator.ts';
import { IS_LONG_RUN } from '../../../support/long-run.ts';

const RUNS = IS_LONG_RUN ? 5000 : 300;
const MAX_RUNS_PER_BUG = 5000;

/** Lets the protocol see other fields in the record than there are. */
function misread(getFields: (volume: Volume, ports: Ports) => Partial<Volume['status']>): Bug {
  return {
    wrapPorts: (ports) => ({
      update: (change) =>
        ports.update((v) => change({ ...v, status: { ...v.status, ...getFields(v, ports) } })),
    }),
  };
}

/** Drops the writes for which `isSkipped` is true. */
function skipWrites(
  isSkipped: (volume: Volume, fields: Partial<Volume['status']>) => boolean,
): Bug {
  return {
    wrapPorts: (ports) => ({
      update: (change) =>
        ports.update((volume) => {
          const fields = change(volume);
          return fields && isSkipped(volume, fields) ? undefined : fields;
        }),
    }),
  };
}

const BUGS: Readonly<Record<string, Bug>> = {
  'the mirror continues after the loss of a leg': {
    wrapPorts: (ports) => ({ startMirror: (volume) => ports.startMirror(volume, 'continue') }),
  },
  'the legs accept an older epoch': { legsAcceptOldEpochs: true },
  'a deposed agent updates the record': {
    wrapPorts(ports) {
      let epoch: number | null | undefined;
      const deposed = misread(() => (epoch ? { primary: ports.node, epoch } : {}));
      const readMirror = async () => {
        const mirror = await ports.readMirror();
        epoch = mirror?.epoch;
        return mirror;
      };
      return { ...deposed.wrapPorts?.(ports), readMirror };
    },
  },
  'the agent drops legs although no remaining leg is listed': misread(({ spec }) => ({
    inSync: spec.legs.map(({ id }) => id),
  })),
  'the agent confirms before it has written the record': {
    wrapPorts: (ports) => ({
      async readMirror() {
        const mirror = await ports.readMirror();
        if (mirror?.legStatesToken)
          await ports.confirmFenced({ legs: [...mirror.waitsFor], ifToken: mirror.legStatesToken });
        return mirror;
      },
    }),
  },
  'the agent does not write an unchanged list': skipWrites(
    ({ status }, { inSync }) => String(inSync) === String(status.inSync),
  ),
  'dmiod confirms after the leg states have changed': {
    wrapPorts: (ports) => ({ confirmFenced: ({ legs }) => ports.confirmFenced({ legs }) }),
  },
  'the agent removes a listed leg': skipWrites((_, { legs }) =>
    Object.values(legs ?? {}).includes('retired'),
  ),
  'the agent lists a retired leg again': misread(({ spec }) => ({
    legs: Object.fromEntries(spec.legs.map(({ id }) => [id, 'member'])),
  })),
  'etcd is restored from an old backup': { etcdIsRestored: true },
};

/** The seeds that catch the rarest bugs. Starting the search there saves time. */
const FIRST_SEEDS: Readonly<Record<string, number>> = {
  'the agent does not write an unchanged list': 93,
  'dmiod confirms after the leg states have changed': 900,
  'the agent lists a retired leg again': 375,
};

describe('the failover protocol', () => {
  it(
    `loses no acknowledged write in ${RUNS} runs`,
    async () => {
      let [failovers, removals] = [0, 0];
      for (let seed = 0; seed < RUNS; seed++) {
        const simulation = new Simulation(seed);
        const { violation, trace, hasFailedOver } = await simulation.run();
        if (violation) throw new Error(`seed ${seed}: ${violation}\n${trace.join('\n')}`);
        failovers += Number(hasFailedOver);
        removals += Number(simulation.hasRemovedLeg);
      }
      expect(failovers).toBeGreaterThan(RUNS / 20);
      expect(removals).toBeGreaterThan(RUNS / 20);
    },
    RUNS * 800,
  );

  it.each(Object.entries(BUGS))('is unsafe if %s', async (name, bug) => {
    let violation: string | undefined;
    for (let run = 0; run < MAX_RUNS_PER_BUG && violation === undefined; run++)
      ({ violation } = await new Simulation((FIRST_SEEDS[name] ?? 0) + run, bug).run());
    expect(violation).toMatch(/acknowledge/);
  });
});
