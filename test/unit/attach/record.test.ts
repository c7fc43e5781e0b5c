/*
 * Tests attached.json, the state file that lists the devices attached as /dev/nbdN, and the
 * left-attached script that reads this file.
 */

import { existsSync, mkdirSync, utimesSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import {
  readAttachState,
  getAttachStatePath,
  writeAttachState,
} from '../../../daemon/nbd/attach/attach-state.ts';
import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';
import { writeFakeFile, root } from './fake-sysfs.ts';

const path = join(root, 'attached.json');
const attachment = {
  index: 0,
  name: 'data',
  connections: 2,
  timeoutSeconds: 10,
  deadSeconds: 300,
  sizeBytes: 1048576,
  pid: 812,
};

it('reads the attachments back in the same boot, and ignores them in another boot', () => {
  writeAttachState(path, 'boot-1', [attachment]);
  expect(readAttachState(path, 'boot-1')).toEqual([attachment]);
  expect(readAttachState(path, 'boot-2')).toEqual([]);
});

it('removes the file when nothing is attached, even if it is already gone', () => {
  writeAttachState(path, 'boot-1', [attachment]);
  writeAttachState(path, 'boot-1', []);
  writeAttachState(path, 'boot-1', []);
  expect(existsSync(path)).toBe(false);
  expect(readAttachState(path, 'boot-1')).toEqual([]);
});

it.each(['', '{', '[]', '{"format":2,"bootId":"boot-1","attached":[]}', '{"format":1}'])(
  'refuses an invalid file, unless a power cut may have damaged it: %s',
  (text) => {
    writeFileSync(path, text);
    expect(() => readAttachState(path, 'boot-1')).toThrow(path);
    utimesSync(path, 0, 0);
    expect(readAttachState(path, 'boot-1')).toEqual([]);
  },
);

const recordPath = join(root, 'var/lib/dmiod/attached.json');

/**
 * Runs the left-attached script on the fake root directory, asserts that it succeeds, and returns
 * its output. In production, the script runs before dmiod is uninstalled, and lists the devices
 * that a stopped daemon has left attached.
 */
function runLeftAttached(): string {
  const { code, stdout, stderr } = runSync(
    root,
    'sh',
    `${ROOT}/scripts/system/left-attached`,
    root,
  );
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  return stdout;
}

it('left-attached lists the devices that are still connected, for the current boot only', () => {
  expect(runLeftAttached()).toBe('');
  writeFakeFile('proc/sys/kernel/random/boot_id', 'boot-1\n');
  for (const index of [2, 13]) writeFakeFile(`sys/block/nbd${index}/pid`, '812\n');
  writeFakeFile('sys/block/nbd3/size', '0\n');
  mkdirSync(dirname(recordPath), { recursive: true });
  const attached = [2, 3, 13].map((index) => ({ ...attachment, index, name: `d${index}` }));
  writeAttachState(recordPath, 'boot-1', attached);
  expect(runLeftAttached()).toBe('/dev/nbd2\n/dev/nbd13\n');
  writeAttachState(recordPath, 'boot-0', attached);
  expect(runLeftAttached()).toBe('');

  const runtimeDir = join(root, 'run/dmiod');
  mkdirSync(runtimeDir, { recursive: true });
  writeAttachState(getAttachStatePath(runtimeDir), 'boot-1', attached);
  expect(runLeftAttached()).toBe('/dev/nbd2\n/dev/nbd13\n');
});
