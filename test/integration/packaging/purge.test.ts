// Tests that a purge removes the daemon's own files, but not legs or other user files in the state
// directory. DpkgSandbox is a temporary root directory in which the real dpkg runs.
import { randomUUID } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { getAttachStatePath, writeAttachState } from '../../../daemon/nbd/attach/attach-state.ts';
import { StateStore } from '../../../daemon/state/store.ts';
import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';
import { DpkgSandbox } from '../../support/process/dpkg-sandbox.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { createLinearSpec } from '../../../daemon/state/spec/spec.ts';

const dir = createTempDir();
const DAEMON_DIRS = ['etc/dmiod', 'run/dmiod', 'var/lib/dmiod'];

const PURGE_METHODS: Readonly<Record<string, (machine: DpkgSandbox) => void>> = {
  'dpkg --purge': (machine) => {
    machine.install('1');
    machine.dpkg('--purge', 'dmiod');
  },
  'uninstall:system --purge': ({ root }) => {
    const program = `${ROOT}/scripts/uninstall-system.js`;
    const result = runSync(root, 'env', `DESTDIR=${root}`, process.execPath, program, '--purge');
    expect(result).toMatchObject({ code: 0, stderr: '' });
  },
};

/**
 * Returns a new sandbox in the directory `name`. Its state directory holds the files that the
 * daemon keeps for one attached device, and the temporary files that a crash leaves. The package is
 * not installed yet.
 */
async function machineWithRecords(name: string): Promise<DpkgSandbox> {
  const machine = new DpkgSandbox(join(dir, name));
  for (const path of DAEMON_DIRS) mkdirSync(machine.path(path), { recursive: true });
  const state = machine.path('var/lib/dmiod');
  const store = StateStore.open(state);
  const defaults = {
    readOnly: false,
    mirrorUuid: null,
    options: {},
  } as const;
  const identity = {
    name: '.data',
    spec: createLinearSpec('/a', 8),
    ...defaults,
  } as const;
  await store.createWriter(identity, []).save();
  const id = '0'.repeat(16);
  await store.owners.write('.data', {
    id,
    activation: id,
    number: 1,
    host: 'a',
    isReleased: false,
  });
  store.close();
  const timeouts = { timeoutSeconds: 10, deadSeconds: 300 };
  const attached = {
    index: 0,
    name: '.data',
    connections: 1,
    ...timeouts,
    sizeBytes: 4096,
    pid: 1,
  };
  writeAttachState(getAttachStatePath(state), 'boot', [attached]);
  mkdirSync(machine.path('etc/dmiod/leg-sizes'));
  for (const path of [
    'etc/dmiod/attach/.data',
    'etc/dmiod/leg-sizes/2048',
    'var/lib/dmiod/transfers/.data.json',
  ]) {
    machine.write(path, '');
  }
  mkdirSync(join(state, 'sets'));
  const stateFiles = ['', '.tmp'].map((end) => `sets/${randomUUID()}${end}`);
  for (const leftover of ['devices/x.json.tmp', 'attached.json.new', ...stateFiles]) {
    writeFileSync(join(state, leftover), '');
  }
  expect(readdirSync(join(state, 'devices'))).toEqual(['.data.json', 'x.json.tmp']);
  return machine;
}

describe.each(Object.entries(PURGE_METHODS))('%s', (method, purge) => {
  it("removes all of the daemon's own files", async () => {
    const machine = await machineWithRecords(`${method} bare`);
    const stamp = 'var/lib/systemd/timers/stamp-dmiod-scrub.timer';
    machine.write(stamp, '');
    purge(machine);
    expect([...DAEMON_DIRS, stamp].filter((path) => existsSync(machine.path(path)))).toEqual([]);
  });

  it('keeps legs in the configuration directory and the runtime directory', async () => {
    const machine = await machineWithRecords(`${method} with legs elsewhere`);
    const dirs = ['etc/dmiod', 'run/dmiod'];
    for (const path of dirs) machine.write(`${path}/a.img`, 'data');
    purge(machine);
    expect(dirs.map((path) => readdirSync(machine.path(path)))).toEqual([['a.img'], ['a.img']]);
  });

  it('keeps legs, metadata and logs in the state directory, also when run twice', async () => {
    const machine = await machineWithRecords(`${method} with legs`);
    const state = machine.path('var/lib/dmiod');
    const userFiles = ['a.img', 'devices/b.img', 'dirty.log', 'meta/a.img', 'spare/c.img'];
    for (const path of userFiles) machine.write(`var/lib/dmiod/${path}`, 'data');
    for (const _ of [1, 2]) {
      purge(machine);
      const left = readdirSync(state, { recursive: true }).sort();
      expect(left).toEqual([...userFiles, 'devices', 'meta', 'spare'].sort());
    }
  });
});
