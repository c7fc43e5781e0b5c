// Runs rounds of events on one host, and applies checks.ts after each round.
//
// A round is written as its events joined by `+`, such as `full-root+signal=KILL`. The events begin in that
// order, so the later ones happen while the faults of the earlier ones last.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../support/util/prng.ts';
import { checkFilesystem, checkStatus, followAdvice } from './checks.ts';
import { EVENTS, type HostEvent } from './events.ts';
import { Host, STALL_LIMIT_MS } from './host.ts';
import type { Installation } from './install.ts';

const ROUNDS_PER_SEED = 8;
const MAX_EVENTS_PER_ROUND = 3;
const MAX_PAUSE_MS = 1500;

const DIAGNOSE = `timeout 20 dmio status -v || true; grep /srv/data /proc/mounts || true; journalctl -b -n 300`;

function findEvent(name: string): HostEvent {
  const event = EVENTS[name];
  if (event === undefined) {
    throw new Error(`unknown event "${name}"; expected one of ${Object.keys(EVENTS).join(', ')}`);
  }
  return event;
}

/** Returns a round of events that can overlap, in the order of EVENTS, which lists the lasting faults first. */
function chooseRound(prng: Prng): string {
  const excludes = (a: string, b: string): boolean => findEvent(a).excludes?.includes(b) === true;
  const names = Object.keys(EVENTS);
  const chosen: string[] = [];
  for (let left = prng.between(1, MAX_EVENTS_PER_ROUND); left > 0; left -= 1) {
    const name = prng.pick(names);
    if (!chosen.some((other) => excludes(name, other) || excludes(other, name))) chosen.push(name);
  }
  return names.filter((name) => chosen.includes(name)).join('+');
}

/** Returns the events of a round with their variants, and the pause before each. */
function planRound(round: string, prng: Prng) {
  return round.split('+').map((text) => {
    const [name = '', given] = text.split('=');
    const event = findEvent(name);
    const chosen = prng.pick(event.variants ?? ['']);
    const variant = given ?? chosen;
    const label = variant === '' ? name : `${name}=${variant}`;
    return { event, variant, label, pauseMs: prng.below(MAX_PAUSE_MS) };
  });
}

async function runRound(host: Host, plan: ReturnType<typeof planRound>): Promise<void> {
  for (const { event, variant, pauseMs } of plan) {
    await sleep(pauseMs);
    host.mayFail ||= event.isFatal === true;
    await event.begin(host, variant);
  }
  for (const { event, variant } of plan) await event.wait?.(host, variant);
  // The mirror has to work while the faults last, and not only once they have ended.
  if (!host.mayFail && !(await host.waitForCommit())) throw new Error('the database is stuck');
  for (const { event, variant } of plan.toReversed()) {
    if (event.end === undefined) continue;
    await checkStatus(host);
    await event.end(host, variant);
  }
  await followAdvice(host);
  host.mayFail = false;
  host.stallLimitMs = STALL_LIMIT_MS;
  for (const { event, variant } of plan) await event.cleanUp?.(host, variant);
}

/**
 * Sets up a host and runs the rounds, which by default the seed chooses. The seed also chooses the
 * installation, the variants and the pauses.
 * @throws Error with the command that repeats the run, if a rule is violated.
 */
export async function runHost(seed: number, rounds?: readonly string[]): Promise<void> {
  const prng = new Prng(seed);
  const installation: Installation = {
    filesystem: prng.pick(['ext4', 'xfs']),
    journalMode: prng.pick(['DELETE', 'WAL']),
    hasSwap: prng.ratio(1, 2),
  };
  const roundPrng = new Prng(prng.u32());
  const texts = rounds ?? Array.from({ length: ROUNDS_PER_SEED }, () => chooseRound(roundPrng));
  const plans = texts.map((round) => planRound(round, prng));
  const host = new Host(`host-${seed}`);
  const report = (text: string): void => {
    host.log(text);
    process.stdout.write(`seed ${seed}: ${text}\n`);
  };
  const begun: string[] = [];
  try {
    report(JSON.stringify(installation));
    await host.install(installation);
    for (const plan of plans) {
      const round = plan.map(({ label }) => label).join('+');
      const startMs = performance.now();
      begun.push(round);
      host.log(`===== ${round}`);
      host.longestStallMs = 0;
      await runRound(host, plan);
      const [took, stall] = [performance.now() - startMs, host.longestStallMs].map(formatSeconds);
      report(`${round} took ${took}, with a longest stall of ${stall}`);
    }
    await checkFilesystem(host);
  } catch (cause) {
    host.log(String(cause));
    host.mayFail = true;
    // The guest may be stuck or off, and the log then says so.
    await host.attempt(DIAGNOSE, 30_000).catch((error: unknown) => host.log(String(error)));
    const events = `DMIOD_TEST_EVENTS=${begun.join(',')}`;
    throw new Error(
      `${begun.at(-1) ?? 'the setup'} failed: ${String(cause)}\nThe log is ${host.guest.logPath}. ` +
        `To repeat the run: DMIOD_TEST_SEED=${seed} ${events} npm run soak -- host`,
      { cause },
    );
  } finally {
    await host.guest.destroy();
  }
}

function formatSeconds(ms: number): string {
  return `${(ms / 1000).toFixed(1)} s`;
}
