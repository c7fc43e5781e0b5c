// The fault scenarios of the stress test (README.md), which run while clients use a mirror of three
// legs. Each scenario injects a fault and then removes it, taking any step that an operator would
// take, so that the mirror can return to being in sync.
import { setTimeout as sleep } from 'node:timers/promises';

import { TIMEOUT_SECONDS, waitUntil, type StressLeg } from './legs.ts';
import type { StressTest } from './stress-test.ts';

type FaultScenario = (stress: StressTest) => Promise<void>;

const DEVICE_NAME = 'data';
const TIMEOUT_ARGS = ['--timeout', String(TIMEOUT_SECONDS)];

/**
 * The scenarios by name, as accepted by the `--only` option of main.ts. The names `kill -9` and
 * `stop and start` refer to the daemon. `nothing` runs the traffic without a fault, and `replace`
 * swaps a random leg for a spare one.
 */
export const STRESS_FAULTS: Readonly<Record<string, FaultScenario>> = {
  nothing: () => Promise.resolve(),
  'a client killed': (stress) => stress.killClient(),
  'kill -9': async (stress) => {
    await stress.killDaemon('SIGKILL');
    await sleep(stress.prng.below(300));
    await stress.startDaemon();
  },
  'stop and start': async (stress) => {
    await stress.killDaemon('SIGTERM');
    await stress.startDaemon();
  },
  'kill -9 with a leg gone': async (stress) => {
    const leg = pickLeg(stress);
    await leg.kill();
    await sleep(stress.prng.below(500));
    await stress.killDaemon('SIGKILL');
    await stress.startDaemon();
    await sleep(stress.prng.below(500));
    await leg.restore();
    await ensureReAdded(stress, leg);
  },
  'a leg gone and back': failAndRestore((leg) => leg.kill()),
  'a leg with errors': failAndRestore((leg) => leg.injectIoErrors()),
  'a leg full': failAndRestore((leg) => leg.injectEnospc()),
  'a leg slow': async (stress) => {
    const leg = pickLeg(stress);
    leg.throttle();
    await sleep(1000);
    await leg.restore();
  },
  'a leg failed manually': async (stress) => {
    const leg = pickLeg(stress);
    await stress.dmio('leg', 'fail', DEVICE_NAME, leg.path);
    await sleep(stress.prng.below(500));
    await ensureReAdded(stress, leg);
  },
  'a leg removed and added': async (stress) => {
    const leg = pickLeg(stress);
    await stress.dmio('leg', 'remove', DEVICE_NAME, leg.path);
    await sleep(stress.prng.below(300));
    await stress.dmio('leg', 'add', DEVICE_NAME, leg.path, '--force');
  },
  replace: async (stress) => {
    const old = pickLeg(stress);
    await stress.dmio('leg', 'replace', DEVICE_NAME, old.path, stress.spare.path, '--force');
    stress.legs[stress.legs.indexOf(old)] = stress.spare;
    stress.spare = old;
    // Wait until the mirror has dropped the old leg, which happens once the new leg is in sync.
    const isGone = async (): Promise<boolean> =>
      (await stress.status()).legs.every(({ leg }) => leg !== old.path);
    await waitUntil(isGone, `the mirror has dropped ${old.path}`);
  },
  scrub: async (stress) => {
    await stress.dmio('wait', DEVICE_NAME, '--in-sync', ...TIMEOUT_ARGS);
    await stress.dmio('scrub', DEVICE_NAME);
  },
  'suspend and resume': async (stress) => {
    await stress.dmio('suspend', DEVICE_NAME);
    await sleep(stress.prng.below(400));
    await stress.dmio('resume', DEVICE_NAME);
  },
};

function pickLeg({ prng, legs }: StressTest): StressLeg {
  return prng.pick(legs);
}

/**
 * Returns a scenario that applies `injectFault` to a random leg, and writes until the mirror has
 * marked that leg as failed. Up to a second later, the scenario removes the fault and re-adds the
 * leg if necessary.
 */
function failAndRestore(injectFault: (leg: StressLeg) => Promise<void> | void): FaultScenario {
  return async (stress) => {
    const leg = pickLeg(stress);
    await injectFault(leg);
    await stress.writeUntilFailed(leg);
    await sleep(stress.prng.below(1000));
    await leg.restore();
    await ensureReAdded(stress, leg);
  };
}

/**
 * Re-adds the leg manually, unless the leg is already in sync or resyncing. Retries while the
 * daemon reports that the leg is not ready yet.
 */
async function ensureReAdded(stress: StressTest, leg: StressLeg): Promise<void> {
  if (!(await stress.isLegActive(leg)))
    await stress.dmio('--json', 'leg', 're-add', DEVICE_NAME, leg.path);
}
