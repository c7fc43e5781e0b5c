import { existsSync, mkdirSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { SILENT_LOG } from '../../../core/base/ports.ts';
import {
  linkRecord,
  readRecord,
  recordPathIn,
  writeRecord,
} from '../../../daemon/attach/attach-state.ts';
import { ROOT } from '../../support/root.ts';
import { run } from '../../support/process/run.ts';
import { plant, root } from './fake-sysfs.ts';

const path = join(root, 'attached.json');
const one = {
  index: 0,
  name: 'data',
  connections: 2,
  timeoutSeconds: 10,
  deadSeconds: 300,
  sizeBytes: 1048576,
  pid: 812,
};

it('is read back in the same boot, and is past in another', () => {
  writeRecord(path, 'boot-1', [one]);
  expect(readRecord(path, 'boot-1')).toEqual([one]);
  expect(readRecord(path, 'boot-2')).toEqual([]);
});

it('goes when nothing is attached, also twice', () => {
  writeRecord(path, 'boot-1', [one]);
  writeRecord(path, 'boot-1', []);
  writeRecord(path, 'boot-1', []);
  expect(existsSync(path)).toBe(false);
  expect(readRecord(path, 'boot-1')).toEqual([]);
});

it.each(['', '{', '[]', '{"format":2,"bootId":"boot-1","attached":[]}', '{"format":1}'])(
  'that cannot be read is none: %s',
  (text) => {
    writeFileSync(path, text);
    expect(readRecord(path, 'boot-1')).toEqual([]);
  },
);

const recordPath = join(root, 'var/lib/dmiod/attached.json');

/** Before dmiod is uninstalled: what a stopped daemon has left attached, by its own record. */
function leftAttached(): string {
  const { code, stdout, stderr } = run(root, 'sh', `${ROOT}/scripts/system/left-attached`, root);
  expect({ code, stderr }).toEqual({ code: 0, stderr: '' });
  return stdout;
}

it('left-attached names what the kernel still has connected, in this boot only', () => {
  expect(leftAttached()).toBe('');
  plant('proc/sys/kernel/random/boot_id', 'boot-1\n');
  for (const index of [2, 13]) plant(`sys/block/nbd${index}/pid`, '812\n');
  plant('sys/block/nbd3/size', '0\n');
  mkdirSync(dirname(recordPath), { recursive: true });
  const attached = [2, 3, 13].map((index) => ({ ...one, index, name: `d${index}` }));
  writeRecord(recordPath, 'boot-1', attached);
  expect(leftAttached()).toBe('/dev/nbd2\n/dev/nbd13\n');
  writeRecord(recordPath, 'boot-0', attached);
  expect(leftAttached()).toBe('');

  // The state directory is another; the daemon is told its runtime directory by systemd.
  const runtimeFolder = join(root, 'run/dmiod');
  mkdirSync(runtimeFolder, { recursive: true });
  for (const folder of ['before', 'elsewhere']) {
    mkdirSync(join(root, folder));
    linkRecord(runtimeFolder, join(root, folder), SILENT_LOG);
  }
  expect(leftAttached()).toBe('');
  writeRecord(recordPathIn(join(root, 'elsewhere')), 'boot-1', attached);
  expect(leftAttached()).toBe('/dev/nbd2\n/dev/nbd13\n');
});
