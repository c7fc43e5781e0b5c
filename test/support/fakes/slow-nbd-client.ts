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
 * Puts the fake program first on PATH. The program "connects" /dev/nbd`index` by writing `pid` to
 * the device's pid file in the fake sysfs below `root`.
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
