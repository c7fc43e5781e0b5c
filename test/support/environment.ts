import { rmSync } from 'node:fs';
import vm from 'node:vm';

import { TestEnvironment } from 'jest-environment-node';

import { exitImmediately } from '../../daemon/uring/syscall.ts';

/** Something killed may write for a moment after the hook that killed it. */
const RM_OPTIONS = { recursive: true, force: true, maxRetries: 20, retryDelay: 10 } as const;

// Threads that sleep in the kernel would keep the process (daemon/worker/threads.ts says the same of a daemon). Where
// Jest itself runs the closing-line reporter has heard of the end before, and said how the run went.
process.once('exit', (code) => exitImmediately(Number(process.exitCode ?? code)));

const REAL_PROCESS = process;
const { stdout, stderr } = Object.getOwnPropertyDescriptors(process);

/** What packages import from `node:process` by name: of an object Jest exports its own properties only. */
const STDIO_DESCRIPTORS: PropertyDescriptorMap = {
  stdin: { get: () => REAL_PROCESS.stdin, enumerable: true, configurable: true },
  stdout: { get: () => REAL_PROCESS.stdout, enumerable: true, configurable: true },
};

// Jest would put its globals behind a proxy: each look at `Math` or `Infinity` would leave compiled code, and the
// simulator take twice as long. It has no setting for the plain kind of context, so it is given no other.
const { createContext } = vm;
vm.createContext = () => createContext(vm.constants.DONT_CONTEXTIFY);

/**
 * Every test file's: Node's own, and it removes the folders of createTempDir. No hook could: Jest calls them in
 * the order they are written, and a daemon that a later one stops would write into what is being removed.
 */
export default class Environment extends TestEnvironment {
  private readonly tempDirs: string[] = [];

  constructor(...args: ConstructorParameters<typeof TestEnvironment>) {
    super(...args);
    // What a test puts in it goes with the file.
    this.global.process = Object.create(REAL_PROCESS, STDIO_DESCRIPTORS) as NodeJS.Process;
    globalThis.process = this.global.process;
  }

  override async setup(): Promise<void> {
    await super.setup();
    this.global['TEST_FOLDERS'] = this.tempDirs;
  }

  override async teardown(): Promise<void> {
    await super.teardown();
    globalThis.process = REAL_PROCESS;
    Object.defineProperties(REAL_PROCESS, { stdout: stdout ?? {}, stderr: stderr ?? {} });
    for (const dir of this.tempDirs) rmSync(dir, RM_OPTIONS);
  }
}
