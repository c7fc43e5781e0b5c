// A fake `nbd-client` program that connects its device and then keeps running until the test lets
// it exit. The real program behaves like this while the kernel scans the device's partitions.
import { chmodSync, existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { pollUntil } from '../util/poll.ts';

export interface SlowNbdClient {
  /** Resolves once the device appears as connected in the fake sysfs. */
  waitForConnect(): Promise<void>;
  /** Lets the program exit. */
  resume(): void;
  /** Restores PATH and makes the device appear disconnected. */
  remove(): void;
}

/**
 * Writes the fake program to `root`/bin and puts that directory first on this process's PATH. When
 * run, the program "connects" /dev/nbd`index` by writing `pid` to `root`/sys/block/nbd`index`/pid,
 * in a fake sysfs whose directories the caller must have created.
 */
export function installSlowNbdClient(root: string, index: number, pid: number): SlowNbdClient {
  const originalPath = process.env['PATH'];
  const bin = join(root, 'bin');
  const resumeFile = join(root, 'go');
  const pidFile = join(root, `sys/block/nbd${index}/pid`);
  mkdirSync(bin, { recursive: true });
  const lines = [
    '#!/bin/sh',
    `echo ${pid} >${pidFile}`,
    `until [ -e ${resumeFile} ]; do sleep 0.01; done`,
  ];
  writeFileSync(join(bin, 'nbd-client'), `${lines.join('\n')}\n`);
  chmodSync(join(bin, 'nbd-client'), 0o755);
  process.env['PATH'] = `${bin}:${originalPath}`;
  return {
    waitForConnect: async () => {
      await pollUntil(() => existsSync(pidFile));
    },
    resume: () => writeFileSync(resumeFile, ''),
    remove: () => {
      process.env['PATH'] = originalPath;
      rmSync(pidFile, { force: true });
    },
  };
}
