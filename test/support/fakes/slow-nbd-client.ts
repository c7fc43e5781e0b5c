// An nbd-client that has connected its device and is not done yet: the kernel reads the partitions meanwhile.
import { chmodSync, existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { pollUntil } from '../util/poll.ts';

export interface SlowNbdClient {
  /** Fulfilled when the device is connected. */
  waitForConnect(): Promise<void>;
  /** Lets it end. */
  resume(): void;
  /** Away with it, and with the connection. */
  remove(): void;
}

/** The one that is found on PATH from now on; it connects /dev/nbdN of the machine planted at `root`. */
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
