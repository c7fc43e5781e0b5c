// An nbd-client that has connected its device and is not done yet: the kernel reads the partitions meanwhile.
import { chmodSync, existsSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';

export interface SlowNbdClient {
  /** Fulfilled when the device is connected. */
  connected(): Promise<void>;
  /** Lets it end. */
  goOn(): void;
  /** Away with it, and with the connection. */
  remove(): void;
}

/** The one that is found on PATH from now on; it connects /dev/nbdN of the machine planted at `root`. */
export function slowNbdClient(root: string, index: number, pid: number): SlowNbdClient {
  const path = process.env['PATH'];
  const bin = join(root, 'bin');
  const go = join(root, 'go');
  const pidFile = join(root, `sys/block/nbd${index}/pid`);
  mkdirSync(bin, { recursive: true });
  const lines = ['#!/bin/sh', `echo ${pid} >${pidFile}`, `until [ -e ${go} ]; do sleep 0.01; done`];
  writeFileSync(join(bin, 'nbd-client'), `${lines.join('\n')}\n`);
  chmodSync(join(bin, 'nbd-client'), 0o755);
  process.env['PATH'] = `${bin}:${path}`;
  return {
    connected: async () => {
      while (!existsSync(pidFile)) await delay(5);
    },
    goOn: () => writeFileSync(go, ''),
    remove: () => {
      process.env['PATH'] = path;
      rmSync(pidFile, { force: true });
    },
  };
}
