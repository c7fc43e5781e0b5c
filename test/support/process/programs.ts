// Runs `dmio`, `dmiod` and `dmio serve` as real processes. Importing this module registers a hook
// that kills any remaining process after each test.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { probeRing } from '../../../daemon/engine/uring/probe.ts';
import { runSync } from './run.ts';
import type { RunResult } from './run.ts';
import { DMIO, DMIOD, TestProcess } from './test-process.ts';
import { needs } from '../capabilities.ts';

/**
 * The I/O engine that the current Jest project selects (see jest.config.js): `node` for Node's own
 * I/O calls, or `auto` for io_uring where the kernel supports it.
 */
export const TEST_ENGINE = readTestEngine();
const ENGINE_ARGS = ['--engine', TEST_ENGINE];

function readTestEngine(): string {
  const chosen: unknown = Reflect.get(globalThis, 'TEST_ENGINE');
  // Throw if TEST_ENGINE is not set, because a default would silently run tests on the wrong
  // engine.
  if (typeof chosen !== 'string') throw new Error('jest.config.js does not define TEST_ENGINE');
  return chosen;
}

/**
 * Returns the engine that a test daemon reports, `uring` or `node`. For `auto`, probes whether
 * io_uring is usable on this machine.
 */
export function effectiveEngine(): string {
  if (TEST_ENGINE !== 'auto') return TEST_ENGINE;
  const { errno, missingFeature } = probeRing();
  return errno === 0 && missingFeature === '' ? 'uring' : 'node';
}

/** Defines the tests of `body` once for each I/O engine. */
export function describeOnEachEngine(body: (engine: string) => void): void {
  describe.each(['uring', 'node'])('on the %s engine', (engine) => {
    if (engine === 'uring') needs('io_uring');
    body(engine);
  });
}

/** Runs `dmio` in `dir` to completion, against the daemon that `startDaemon` started there. */
export function dmio(dir: string, ...args: readonly string[]): RunResult {
  return runSync(dir, process.execPath, DMIO, '--control', 'control.sock', ...args);
}

/** Runs `dmiod` to completion, for cases in which the daemon is expected to exit by itself. */
export function dmiod(dir: string, ...args: readonly string[]): RunResult {
  return runSync(dir, process.execPath, DMIOD, ...args);
}

const started = new Set<TestProcess>();

afterEach(async () => {
  for (const child of started) await child.stop('SIGKILL');
  started.clear();
});

/**
 * Starts Node with `args` in `dir`. The process is killed after the test if it is still running.
 */
export function startProgram(dir: string, ...args: readonly string[]): TestProcess {
  return startWithWrapper([], dir, ...args);
}

/** Like `startProgram`, but through a `wrapper` that execs Node, such as `sh -c 'exec "$@"' sh`. */
export function startWithWrapper(
  wrapper: readonly string[],
  dir: string,
  ...args: readonly string[]
): TestProcess {
  const child = new TestProcess(dir, args, wrapper);
  started.add(child);
  return child;
}

/** Node's arguments for a daemon that keeps its sockets and state in its working directory. */
export const DAEMON_ARGS: readonly string[] = [
  ...[DMIOD, '--control', 'control.sock', '--state-dir', 'state', '--listen', 'unix:nbd.sock'],
  ...ENGINE_ARGS,
];

/** Returns whether the daemon has logged that it is ready. */
export function isReady(daemon: TestProcess): boolean {
  return daemon.stderr.includes('"msg":"ready"');
}

/** Starts a daemon with control.sock, nbd.sock and state/ in `dir`, and waits until it is ready. */
export async function startDaemon(
  dir: string,
  ...extraArgs: readonly string[]
): Promise<TestProcess> {
  const daemon = startProgram(dir, ...DAEMON_ARGS, ...extraArgs);
  return daemon.waitUntil(() => isReady(daemon));
}

/** Starts `dmio serve` on TEST_ENGINE and waits until it prints its address. */
export async function startServe(dir: string, ...args: readonly string[]): Promise<TestProcess> {
  writeFileSync(join(dir, 'serve.toml'), `engine = "${TEST_ENGINE}"`);
  const serve = startProgram(dir, DMIO, 'serve', ...args, '--config', 'serve.toml');
  return serve.waitUntil(() => /^serving .* at .*\n/.test(serve.stdout));
}
