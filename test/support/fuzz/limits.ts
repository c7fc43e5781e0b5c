// Runs the seeds of the fuzzers for untrusted input within limits on CPU time and memory.
import { Prng } from '../util/prng.ts';
import { dmio } from '../daemon/in-process.ts';
import { IS_LONG_RUN, SEED } from '../long-run.ts';
import { assertThat, FuzzStats } from './finding.ts';

const SCALE = IS_LONG_RUN ? 5 : 1;
/** CPU time instead of elapsed time, so that a busy machine does not fail the test. */
const MAX_CPU_SECONDS = 10;
const MAX_MEMORY_GROWTH_MIB = 300;

/** Spelled out here so that the check does not depend on the code under test. */
const FORBIDDEN = /[\0-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/;
const TEXT_PARTS = [
  ...['data', '/dev/x', 'ü', ' ', '$(x)', "'", '\\', '\nBcc: x', '\r', '\t', '\u001b[2J', '\u007f'],
  ...['\u0085', '\u009b', '\u061c', '\u200f', '\u2028', '\u202e', '\u2066'],
];

export function generateText(prng: Prng): string {
  return Array.from({ length: prng.pick([1, 2, 4, 20]) }, () => prng.pick(TEXT_PARTS)).join('');
}

/** Throws if any string in `value` contains a control character. */
export function checkStrings(value: unknown): void {
  JSON.stringify(value, (_, item: unknown) => {
    if (typeof item === 'string' && FORBIDDEN.test(item))
      throw new Error(`control character in ${encodeURI(item)}`);
    return item;
  });
}

/** Runs the seeds within the limits, and returns the labels of the situations that they reached. */
export async function fuzz(
  seeds: number,
  run: (prng: Prng, stats: FuzzStats) => void | Promise<void>,
): Promise<readonly string[]> {
  const stats = new FuzzStats();
  for (let seed = SEED; seed < SEED + seeds * SCALE; seed += 1) {
    const before = process.resourceUsage();
    try {
      await run(new Prng(seed), stats);
      const after = process.resourceUsage();
      const cpuUs = after.userCPUTime - before.userCPUTime;
      assertThat(cpuUs < MAX_CPU_SECONDS * 1e6, `used ${cpuUs} µs of CPU time`);
      const growthKib = after.maxRSS - before.maxRSS;
      assertThat(growthKib < MAX_MEMORY_GROWTH_MIB * 1024, `used ${growthKib} KiB more memory`);
    } catch (error) {
      throw new Error(`seed ${seed}: ${String(error)}`, { cause: error });
    }
  }
  return [...stats.coverage.keys()];
}

/** Runs a command, checks its output, and counts its exit code. Returns true on success. */
export async function runChecked(
  stats: FuzzStats,
  command: string,
  ...args: string[]
): Promise<boolean> {
  const { code, stdout, stderr } = await dmio(command, ...args);
  checkStrings(`${stdout}${stderr}`.split('\n'));
  if (args.includes('--json') && stdout !== '') checkStrings(JSON.parse(stdout));
  assertThat(!/internal error|assertion/i.test(stderr + stdout), `${command}: ${stderr}${stdout}`);
  stats.count(`${command} ${code}`);
  return code === 0;
}
