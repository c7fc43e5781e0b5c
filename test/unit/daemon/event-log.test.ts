// Tests the event log behind `dmio events`, for failed devices and for devices with many events. An
// event is a state change of a device, such as a leg failure. The log has a limited size, and
// `lost` counts the requested events that were already evicted.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { createTempDir } from '../../support/util/temp-dir.ts';
import { createDeviceManager, runCommand } from '../../support/daemon/device-manager.ts';
import { EventLog } from '../../../daemon/devices/monitoring/event-log.ts';

const dir = createTempDir();

it('records the failure and the removal of a device that never started', async () => {
  const manager = createDeviceManager();
  manager.addFailed('bad', new Error('no legs'), null);
  await runCommand(manager, 'remove', { name: 'bad' });
  const { events } = await manager.eventsSince(0, 'bad', 0, new AbortController().signal);
  expect(events.map(({ kind }) => kind)).toEqual(['device-failed', 'device-removed']);
});

it('does not let the events of a noisy device evict those of another device', async () => {
  const log = new EventLog(join(dir, 'noisy'));
  const add = (device: string): void => {
    log.add({ device, eventNr: 0, kind: 'leg-failed', leg: null, message: '', details: {} });
  };
  add('quiet');
  for (let i = 0; i < 5000; i += 1) add('loud');
  expect(log.listSince(0, 'quiet')).toMatchObject({ events: [{ seq: 1 }], lost: 0 });
  for (const name of ['loud', undefined]) {
    const { events, lost, lastSeq } = log.listSince(0, name);
    expect(events.length + lost).toBe(name === undefined ? lastSeq : lastSeq - 1);
    expect(events.length).toBeGreaterThanOrEqual(1000);
  }
  expect(log.listSince(4990, 'loud')).toMatchObject({ lost: 0 });
  await log.flush();
});

it('keeps failures and rare events among routine successes, also across a restart', async () => {
  const file = join(dir, 'routine');
  const log = new EventLog(file);
  const add = (kind: string, details = {}): void =>
    log.add({ device: 'data', eventNr: 0, kind, leg: null, message: '', details });
  add('leg-failed');
  add('leg-re-added');
  add('scrub-finished', { outcome: 'done', mismatchedSectors: 8 });
  await log.flush();
  for (let i = 0; i < 1500; i += 1) {
    add('snapshot-created');
    add('scrub-finished', { outcome: 'done', mismatchedSectors: 0 });
  }
  await log.flush();
  for (const { events } of [log, new EventLog(file)].map((one) => one.listSince(0, 'data'))) {
    expect(events.slice(0, 3).map(({ seq }) => seq)).toEqual([1, 2, 3]);
    expect(events.length).toBeLessThanOrEqual(2002);
    expect(events.at(-1)?.seq).toBe(3003);
  }
});

it('does not let a repeated failure evict another failure or the latest routine event', async () => {
  const log = new EventLog(join(dir, 'repeated'));
  const add = (kind: string): void =>
    log.add({ device: 'data', eventNr: 0, kind, leg: null, message: '', details: {} });
  add('leg-failed');
  add('leg-in-sync');
  for (let i = 0; i < 2500; i += 1) add('snapshot-failed');
  const kinds = new Set(log.listSince(0, 'data').events.map(({ kind }) => kind));
  expect([...kinds]).toEqual(['leg-failed', 'leg-in-sync', 'snapshot-failed']);
  await log.flush();
});

it('skips every stored line that is not an event', () => {
  const file = join(dir, 'events');
  const event = {
    seq: 7,
    time: 't',
    device: 'data',
    eventNr: 1,
    kind: 'leg-added',
    leg: null,
    message: 'm',
    details: {},
  };
  const malformed = [null, 5, 'text', [], {}, { ...event, seq: '8' }, { ...event, message: {} }];
  writeFileSync(
    file,
    `${[event, ...malformed].map((line) => JSON.stringify(line)).join('\n')}\n{"se`,
  );
  expect(new EventLog(file).listSince(0, undefined)).toEqual({
    events: [event],
    lastSeq: 7,
    lost: 0,
  });
});
