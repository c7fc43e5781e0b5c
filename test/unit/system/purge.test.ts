// Purged, the daemon's own records are gone; legs that somebody keeps beside them are not the daemon's.
import { randomUUID } from 'node:crypto';
import { existsSync, mkdirSync, readdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { recordPathIn, writeRecord } from '../../../daemon/attach/attach-state.ts';
import { StateStore } from '../../../daemon/state/store.ts';
import { ROOT } from '../../support/root.ts';
import { run } from '../../support/process/run.ts';
import { ScratchPackage } from '../../support/process/dpkg-sandbox.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();
const OURS = ['etc/dmiod', 'run/dmiod', 'var/lib/dmiod'];

const WAYS: Readonly<Record<string, (machine: ScratchPackage) => void>> = {
  'dpkg --purge': (machine) => {
    machine.install('1');
    machine.dpkg('--purge', 'dmiod');
  },
  'uninstall:system --purge': ({ root }) => {
    const program = `${ROOT}/scripts/uninstall-system.js`;
    const ran = run(root, 'env', `DESTDIR=${root}`, process.execPath, program, '--purge');
    expect(ran).toMatchObject({ code: 0, stderr: '' });
  },
};

/** With a daemon's records: one device, attached, and what a crash in mid-write leaves. */
async function machineWithRecords(name: string): Promise<ScratchPackage> {
  const machine = new ScratchPackage(join(folder, name));
  for (const path of OURS) mkdirSync(machine.path(path), { recursive: true });
  const state = machine.path('var/lib/dmiod');
  const store = StateStore.open(state);
  const rest = { readOnly: false, readPolicy: 'least-pending', setUuid: null, cache: {} } as const;
  const identity = { name: '.data', source: 'create', table: ['0 8 zero'], ...rest } as const;
  await store.recorder(identity, []).saved();
  await store.owners.write('.data', { id: '0'.repeat(16), number: 1, host: 'a' });
  store.close();
  const times = { timeoutSeconds: 10, deadSeconds: 300 };
  const attached = { index: 0, name: '.data', connections: 1, ...times, sizeBytes: 4096, pid: 1 };
  writeRecord(recordPathIn(state), 'boot', [attached]);
  mkdirSync(join(state, 'sets'));
  const sets = ['', '.tmp'].map((end) => `sets/${randomUUID()}${end}`);
  for (const cut of ['devices/x.json.tmp', 'attached.json.new', ...sets]) {
    writeFileSync(join(state, cut), '');
  }
  expect(readdirSync(join(state, 'devices'))).toEqual(['.data.json', 'x.json.tmp']);
  return machine;
}

describe.each(Object.entries(WAYS))('%s', (way, purge) => {
  it('takes all that is the daemon’s own', async () => {
    const machine = await machineWithRecords(`${way} bare`);
    purge(machine);
    expect(OURS.filter((path) => existsSync(machine.path(path)))).toEqual([]);
  });

  it('leaves legs, metadata and logs that lie beside it, also the second time', async () => {
    const machine = await machineWithRecords(`${way} with legs`);
    const state = machine.path('var/lib/dmiod');
    const users = ['a.img', 'devices/b.img', 'dirty.log', 'meta/a.img', 'spare/c.img'];
    for (const path of users) machine.write(`var/lib/dmiod/${path}`, 'data');
    for (const _ of [1, 2]) {
      purge(machine);
      const left = readdirSync(state, { recursive: true }).sort();
      expect(left).toEqual([...users, 'devices', 'meta', 'spare'].sort());
    }
  });
});
