// A folder of its own for each test of a file, and what a user does who stands in it.
import { closeSync, mkdirSync, openSync, readSync } from 'node:fs';
import { resolve, join } from 'node:path';

import type { DeviceStatus, StatusReport } from '../../../core/control/status.ts';
import { dmio } from './programs.ts';
import { tempDirectory } from '../util/temp-dir.ts';

/** Against what never ends, not a measure of speed. */
const PATIENCE_MS = 60_000;

/** What a leg holds of a device so long; behind it the leg may carry metadata of its own. */
export function dataOf(leg: string, bytes: number): Buffer {
  const data = Buffer.alloc(bytes);
  const fd = openSync(leg, 'r');
  expect(readSync(fd, data, 0, bytes, 0)).toBe(bytes);
  closeSync(fd);
  return data;
}

export class Place {
  /** Of the test that runs now. */
  folder = '';
  private readonly root = tempDirectory();
  private count = 0;

  constructor() {
    beforeEach(() => {
      this.count += 1;
      this.folder = join(this.root, String(this.count));
      mkdirSync(this.folder);
    });
  }

  path(name: string): string {
    return resolve(this.folder, name);
  }

  /** What `dmio ARGS...` prints; it must succeed without a word on stderr. Who is told to try again later does so. */
  ok(...args: readonly string[]): string {
    const endMs = performance.now() + PATIENCE_MS;
    let ran = dmio(this.folder, ...args);
    while (ran.stderr.endsWith('Try again later\n') && performance.now() < endMs) {
      ran = dmio(this.folder, ...args);
    }
    expect([ran.stderr, ran.code]).toEqual(['', 0]);
    return ran.stdout;
  }

  dataOf(leg: string, bytes: number): Buffer {
    return dataOf(this.path(leg), bytes);
  }

  statusOf(name: string): DeviceStatus {
    const { devices } = JSON.parse(this.ok('status', name, '--json')) as StatusReport;
    expect(devices).toHaveLength(1);
    return devices[0] as DeviceStatus;
  }

  uriOf(name: string): string {
    return `nbd+unix:///${name}?socket=${this.folder}/nbd.sock`;
  }
}
