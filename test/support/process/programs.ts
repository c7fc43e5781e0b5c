// The programs as a user starts them: `dmio` to its end, `dmiod` and `dmio serve` until stopped.
// Whatever a test started and did not stop is killed after it.
import { probeRing } from '../../../daemon/uring/probe.ts';
import { runSync } from './run.ts';
import type { RunResult } from './run.ts';
import { DMIO, DMIOD, TestProcess } from './test-process.ts';

/** Of the project of jest.config.js: these tests are played on the engine that `auto` finds, and again on Node's. */
export const TEST_ENGINE = readTestEngine();
const ENGINE_ARGS = ['--engine', TEST_ENGINE];

function readTestEngine(): string {
  const chosen: unknown = Reflect.get(globalThis, 'TEST_ENGINE');
  // Were it lost on its way, half of the tests would be played on the wrong engine.
  if (typeof chosen !== 'string') throw new Error('jest.config.js names no TEST_ENGINE');
  return chosen;
}

/** The engine such a daemon says it has. */
export function effectiveEngine(): string {
  if (TEST_ENGINE !== 'auto') return TEST_ENGINE;
  const { errno, missingFeature } = probeRing();
  return errno === 0 && missingFeature === '' ? 'uring' : 'node';
}

/** `dmio ARGS...` in a folder; the daemon of `startDaemon` is found by its control socket there. */
export function dmio(dir: string, ...args: readonly string[]): RunResult {
  return runSync(dir, process.execPath, DMIO, '--control', 'control.sock', ...args);
}

/** `dmiod ARGS...`, expected to end by itself. */
export function dmiod(dir: string, ...args: readonly string[]): RunResult {
  return runSync(dir, process.execPath, DMIOD, ...args);
}

const started = new Set<TestProcess>();

afterEach(async () => {
  for (const child of started) await child.stop('SIGKILL');
  started.clear();
});

/** A Node program of ours, killed after the test if it still runs. */
export function startProgram(dir: string, ...args: readonly string[]): TestProcess {
  return startWithWrapper([], dir, ...args);
}

/** The same; `before` is a program that becomes ours, as `sh -c 'exec "$@"' sh` does. */
export function startWithWrapper(
  wrapper: readonly string[],
  dir: string,
  ...args: readonly string[]
): TestProcess {
  const child = new TestProcess(dir, args, wrapper);
  started.add(child);
  return child;
}

/** What `dmiod` is started with when its everything is in its working folder. */
export const DAEMON_ARGS: readonly string[] = [
  ...[DMIOD, '--control', 'control.sock', '--state-dir', 'state', '--listen', 'unix:nbd.sock'],
  ...ENGINE_ARGS,
];

/** Its log says that it serves. */
export function isReady(daemon: TestProcess): boolean {
  return daemon.stderr.includes('"msg":"ready"');
}

/** A daemon whose everything is in `folder`: control.sock, nbd.sock, state/. */
export async function startDaemon(
  dir: string,
  ...extraArgs: readonly string[]
): Promise<TestProcess> {
  const daemon = startProgram(dir, ...DAEMON_ARGS, ...extraArgs);
  return daemon.waitUntil(() => isReady(daemon));
}

/** `dmio serve ARGS...`, ready. */
export async function startServe(dir: string, ...args: readonly string[]): Promise<TestProcess> {
  const serve = startProgram(dir, DMIO, 'serve', ...args, ...ENGINE_ARGS);
  return serve.waitUntil(() => /^serving .* at .*\n/.test(serve.stdout));
}
