/*
 * The Jest environment of every test file (`testEnvironment` in jest.config.js). It extends Jest's
 * Node environment with a per-file `process` object, the removal of temporary directories, and the
 * skipping of tests that need a missing capability.
 */

import { rmSync } from 'node:fs';
import vm from 'node:vm';

import { TestEnvironment } from 'jest-environment-node';

import { exitImmediately } from '../../daemon/host/data-path/syscall.ts';
import { SKIP_MARKER } from './closing-line-reporter.ts';
import { startTiming } from './file-times.ts';

/** Removal is retried because a killed process may still write for a moment after the kill. */
const RM_OPTIONS = { recursive: true, force: true, maxRetries: 20, retryDelay: 10 } as const;

// Exit without waiting for worker threads, because a thread that is blocked in the kernel would
// keep the process alive (see daemon/engine/worker/threads.ts). In Jest's main process, the exit listener
// of closing-line-reporter.ts was registered earlier and has already printed the result.
process.once('exit', (code) => exitImmediately(Number(process.exitCode ?? code)));

const REAL_PROCESS = process;
const { stdout, stderr } = Object.getOwnPropertyDescriptors(process);

/**
 * The properties that packages import by name from `node:process`. They must be own properties of
 * the test's `process` object, because Jest does not export inherited ones.
 */
const STDIO_DESCRIPTORS: PropertyDescriptorMap = {
  stdin: { get: () => REAL_PROCESS.stdin, enumerable: true, configurable: true },
  stdout: { get: () => REAL_PROCESS.stdout, enumerable: true, configurable: true },
};

// By default, Jest's context puts the globals behind a proxy. Every access to `Math` or `Infinity`
// then leaves optimized code, which doubles the run time of the simulator. Jest has no option for a
// plain context, so vm.createContext is replaced.
const { createContext } = vm;
vm.createContext = () => createContext(vm.constants.DONT_CONTEXTIFY);

/** A test, or a `describe` block with its children, as jest-circus represents them. */
interface TestNode {
  name: string;
  mode: unknown;
  readonly children?: readonly TestNode[];
}

/**
 * Removes the directories of `createTempDir` at teardown. An afterAll hook cannot do that, because
 * Jest calls hooks in the order of their definition, and a daemon that a later hook stops would
 * still write into the directory during the removal.
 */
export default class Environment extends TestEnvironment {
  private readonly tempDirs: string[] = [];
  private readonly skipReasons = new Map<TestNode, string>();
  private readonly recordTimes: () => void;
  private readonly earlierExitListeners = REAL_PROCESS.listeners('exit');

  /** Gives the test file its own `process` object, which inherits from the real one. */
  constructor(...args: ConstructorParameters<typeof TestEnvironment>) {
    super(...args);
    this.recordTimes = startTiming(args[1].testPath);
    // Use an object that inherits from `process`, so that a test's changes to it are discarded with
    // the test file.
    this.global.process = Object.create(REAL_PROCESS, STDIO_DESCRIPTORS) as NodeJS.Process;
    globalThis.process = this.global.process;
  }

  /**
   * Publishes the list of temporary directories as the global TEST_TEMP_DIRS, to which
   * `createTempDir` adds.
   */
  override async setup(): Promise<void> {
    await super.setup();
    this.global['TEST_TEMP_DIRS'] = this.tempDirs;
  }

  /**
   * Called by jest-circus. Publishes the global TEST_SKIP_BLOCK, with which `needs` marks the block
   * that is being defined, and skips the tests of those blocks before the first test runs.
   */
  handleTestEvent(
    event: { readonly name: string },
    state: { readonly currentDescribeBlock: TestNode; readonly rootDescribeBlock: TestNode },
  ): void {
    if (event.name === 'setup') {
      this.global['TEST_SKIP_BLOCK'] = (reason: string) =>
        this.skipReasons.set(state.currentDescribeBlock, reason);
    }
    if (event.name === 'run_start') this.applySkips(state.rootDescribeBlock);
  }

  /** The reason is appended to the test's name, because Jest passes no other text to reporters. */
  private applySkips(node: TestNode, outerReason?: string): void {
    const reason = outerReason ?? this.skipReasons.get(node);
    if (node.children !== undefined) {
      for (const child of node.children) this.applySkips(child, reason);
    } else if (reason !== undefined) {
      node.mode = 'skip';
      node.name += SKIP_MARKER + reason;
    }
  }

  /**
   * Restores the real `process` object with its stdout and stderr, which a test may have replaced,
   * and removes the file's exit listeners and temporary directories.
   */
  override async teardown(): Promise<void> {
    await super.teardown();
    globalThis.process = REAL_PROCESS;
    Object.defineProperties(REAL_PROCESS, { stdout: stdout ?? {}, stderr: stderr ?? {} });
    // Each file loads the daemon's modules again, and some of them listen for the exit. Such a
    // listener would keep all modules of its file in memory for the rest of the worker's life.
    for (const listener of REAL_PROCESS.listeners('exit'))
      if (!this.earlierExitListeners.includes(listener)) REAL_PROCESS.off('exit', listener);
    for (const dir of this.tempDirs) rmSync(dir, RM_OPTIONS);
    this.recordTimes();
  }
}
