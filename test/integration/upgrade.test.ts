// Tests that a real daemon starts mirrors whose legs and state directory were written by an older
// version, commit a24cd482, and that it keeps the markers on their legs. A marker is an entry in
// the device record that forbids opening a leg until an operator confirms it.
// test/fixtures/make-a24cd482.sh generates the fixture and describes its mirrors.
//
// A leg is one copy of a RAID 1 mirror's data, and the device record is the JSON file in the state
// directory that lists a device's legs. Each mirror NAME has the legs NAME-a.img and NAME-b.img,
// and starts with 4 KiB of the byte 0x61.
import { mkdtempSync, readdirSync, readFileSync, readlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { DeviceStatus, EventStatus, StatusReport } from '../../core/control/status.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { ROOT } from '../support/root.ts';
import { runSync } from '../support/process/run.ts';
import type { TestProcess } from '../support/process/test-process.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

/**
 * The directory in which the fixture was generated. The paths in its device records start with it.
 */
const FIXTURE_ROOT = '/var/tmp/dmiod-fixture';
/**
 * The mirrors of the fixture:
 * - "healthy" has both legs in sync.
 * - "manual", "core" and "external" each have a second leg that was failed manually. Their metadata
 *   is on the legs, in the state directory only, and in an external directory, respectively.
 * - "unnamed" was assembled from its first leg alone, so its second leg has a marker.
 * - "taken" has a marker on its second leg because another mirror has used that file since.
 */
const MIRRORS = ['core', 'external', 'healthy', 'manual', 'taken', 'unnamed'];
const parent = createTempDir();
let dir = '';

/**
 * Unpacks the fixture and adapts the device records to the copies of the legs, which have new paths, inodes and
 * modification times. The markers, the superblocks and the mirror state files stay as they were written.
 */
beforeEach(() => {
  dir = mkdtempSync(join(parent, 'upgrade-'));
  const archive = join(ROOT, 'test/fixtures/a24cd482.tar.gz');
  expect(runSync(dir, 'tar', '--no-same-owner', '-xzf', archive).code).toBe(0);
  for (const name of MIRRORS) {
    const text = readFileSync(recordPath(name), 'utf8').replaceAll(FIXTURE_ROOT, dir);
    const record = JSON.parse(text) as { keys: Record<string, string> };
    const markers = Object.entries(record.keys).filter(([, key]) => !key.startsWith('file '));
    const adapted = { ...record, keys: Object.fromEntries(markers), left: undefined };
    writeFileSync(recordPath(name), JSON.stringify(adapted));
  }
});

const recordPath = (name: string): string => join(dir, 'state/devices', `${name}.json`);
/** Returns the path of the second leg of the mirror `name`. */
const secondLeg = (name: string): string => join(dir, `${name}-b.img`);

function status(name: string): DeviceStatus | undefined {
  return (JSON.parse(dmio(dir, '--json', 'status', name).stdout) as StatusReport).devices[0];
}

/** Runs one qemu-io command on the mirror `name`, and returns the exit code. */
function qemuIo(name: string, command: string): number | null {
  const uri = `nbd+unix:///${name}?socket=nbd.sock`;
  return runSync(dir, 'qemu-io', '-f', 'raw', '-c', command, uri).code;
}

/** Returns the paths of the files that a process has open. */
function listOpenFiles({ pid }: TestProcess): string[] {
  return readdirSync(`/proc/${pid}/fd`).flatMap((fd) => {
    try {
      return [readlinkSync(`/proc/${pid}/fd/${fd}`)];
    } catch {
      // The daemon closed this descriptor after the directory was listed.
      return [];
    }
  });
}

it('serves every mirror with its data, leg states, peer-loss policy and events', async () => {
  await startDaemon(dir);
  for (const name of MIRRORS) {
    expect({ name, code: qemuIo(name, 'read -P 0x61 0 4k') }).toEqual({ name, code: 0 });
  }
  expect(status('healthy')).toMatchObject({ state: 'in-sync', onPeerLoss: 'wait-for-fence' });
  const failedManually = {
    state: 'stale',
    cause: { code: 'failed-manually' },
    recovery: { code: 'needs-re-add' },
  };
  for (const name of ['manual', 'external', 'core']) {
    expect(status(name)).toMatchObject({ name, legs: [{ state: 'in-sync' }, failedManually] });
  }
  const events = dmio(dir, '--json', 'events', 'healthy').stdout.trim().split('\n');
  expect(events.map((line) => (JSON.parse(line) as EventStatus).kind)).toContain('scrub-finished');
});

it.each(['unnamed', 'taken'])(
  'neither opens nor writes the marked leg of the mirror "%s", also after rewriting the record',
  async (name) => {
    const leg = secondLeg(name);
    const content = readFileSync(leg);
    const storedKey = (): unknown =>
      (JSON.parse(readFileSync(recordPath(name), 'utf8')) as { keys: Record<string, unknown> })
        .keys[leg];
    // The old version stored the marker as this text. The daemon rewrites it as an object.
    expect(storedKey()).toBe('named by metadata alone');
    for (let start = 0; start < 2; start += 1) {
      const daemon = await startDaemon(dir);
      expect(qemuIo(name, 'write -P 0x62 0 4k')).toBe(0);
      expect(status(name)?.legs[1]).toMatchObject({ leg, state: 'missing' });
      expect(status(name)?.legs[1]?.recovery?.code).toBe(
        name === 'taken' ? 'needs-re-add' : 'needs-confirmation',
      );
      expect(listOpenFiles(daemon)).toContain(join(dir, `${name}-a.img`));
      expect(listOpenFiles(daemon)).not.toContain(leg);
      expect(await daemon.stop()).toBe(0);
      expect(readFileSync(leg).equals(content)).toBe(true);
      expect(storedKey()).toEqual({ unconfirmed: true });
    }
  },
);

it('resyncs a marked leg once an operator re-adds it', async () => {
  await startDaemon(dir);
  expect(dmio(dir, 'leg', 're-add', 'unnamed', secondLeg('unnamed')).code).toBe(0);
  expect(dmio(dir, 'wait', 'unnamed', '--in-sync').code).toBe(0);
});
