// What can happen to a mirror in a round. Each trouble makes it happen and, when it ends, has put
// everything back so that the mirror can be in sync again by its own means or its operator's.
import { setTimeout as sleep } from 'node:timers/promises';

import { LIMIT_SECONDS, until, type OrdealLeg } from './legs.ts';
import type { Ordeal } from './stress-test.ts';

type Trouble = (ordeal: Ordeal) => Promise<void>;

const NAME = 'data';
const WAIT = ['--timeout', String(LIMIT_SECONDS)];

export const TROUBLES: Readonly<Record<string, Trouble>> = {
  nothing: () => Promise.resolve(),
  'a client killed': (ordeal) => ordeal.killClient(),
  'kill -9': async (ordeal) => {
    await ordeal.killDaemon('SIGKILL');
    await sleep(ordeal.prng.below(300));
    await ordeal.startDaemon();
  },
  'stop and start': async (ordeal) => {
    await ordeal.killDaemon('SIGTERM');
    await ordeal.startDaemon();
  },
  'kill -9 with a leg gone': async (ordeal) => {
    const leg = anyLeg(ordeal);
    await leg.kill();
    await sleep(ordeal.prng.below(500));
    await ordeal.killDaemon('SIGKILL');
    await ordeal.startDaemon();
    await sleep(ordeal.prng.below(500));
    await leg.heal();
    await bringBack(ordeal, leg);
  },
  'a leg gone and back': outAndBack((leg) => leg.kill()),
  'a leg with errors': outAndBack((leg) => leg.fail()),
  'a leg full': outAndBack((leg) => leg.fill()),
  'a leg slow': async (ordeal) => {
    const leg = anyLeg(ordeal);
    leg.slow();
    await sleep(1000);
    await leg.heal();
  },
  'a leg failed by hand': async (ordeal) => {
    const leg = anyLeg(ordeal);
    await ordeal.dmio('leg', 'fail', NAME, leg.path);
    await sleep(ordeal.prng.below(500));
    await bringBack(ordeal, leg);
  },
  'a leg removed and added': async (ordeal) => {
    const leg = anyLeg(ordeal);
    await ordeal.dmio('leg', 'remove', NAME, leg.path);
    await sleep(ordeal.prng.below(300));
    await ordeal.dmio('leg', 'add', NAME, leg.path, '--force');
  },
  replace: async (ordeal) => {
    const old = anyLeg(ordeal);
    await ordeal.dmio('leg', 'replace', NAME, old.path, ordeal.spare.path, '--force');
    ordeal.legs[ordeal.legs.indexOf(old)] = ordeal.spare;
    ordeal.spare = old;
    // It leaves when the new one is in sync.
    const isGone = async (): Promise<boolean> =>
      (await ordeal.status()).legs.every(({ leg }) => leg !== old.path);
    await until(isGone, `the mirror without ${old.path}`);
  },
  scrub: async (ordeal) => {
    await ordeal.dmio('wait', NAME, '--in-sync', ...WAIT);
    await ordeal.dmio('scrub', NAME);
  },
  'suspend and resume': async (ordeal) => {
    await ordeal.dmio('suspend', NAME);
    await sleep(ordeal.prng.below(400));
    await ordeal.dmio('resume', NAME);
  },
  reload: async (ordeal) => {
    const line = (await ordeal.dmio('table', NAME)).replace(/^[^:]*: /, '').trim();
    await ordeal.dmio('reload', NAME, '--table', line);
    await ordeal.dmio('suspend', NAME);
    await ordeal.dmio('resume', NAME);
  },
};

function anyLeg({ prng, legs }: Ordeal): OrdealLeg {
  return prng.pick(legs);
}

/** A leg is bad until the mirror has put it out, and a while longer. */
function outAndBack(harm: (leg: OrdealLeg) => Promise<void> | void): Trouble {
  return async (ordeal) => {
    const leg = anyLeg(ordeal);
    await harm(leg);
    await ordeal.writeUntilOut(leg);
    await sleep(ordeal.prng.below(1000));
    await leg.heal();
    await bringBack(ordeal, leg);
  };
}

/** By the daemon itself, or else by hand; one that is in is left alone. */
async function bringBack(ordeal: Ordeal, leg: OrdealLeg): Promise<void> {
  if (!(await ordeal.isIn(leg))) await ordeal.dmio('leg', 're-add', NAME, leg.path);
}
