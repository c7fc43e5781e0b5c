/*
 * Builders of the status objects that the daemon reports, for tests of code that formats or
 * evaluates a status without a running daemon.
 */

import {
  NO_LEG_ERRORS,
  type DeviceStatus,
  type LegStatus,
  type ScrubStatus,
} from '../../../core/control/status.ts';
import { listConditions } from '../../../core/control/conditions.ts';
import { withDefaults } from '../../../core/control/options.ts';

/**
 * Returns the status of an in-sync leg, with `overrides` applied. Legs 0, 1 and 2 have the paths
 * /srv/a.img, /srv/b.img and /srv/c.img.
 */
export function makeLegStatus(index: number, overrides: Partial<LegStatus> = {}): LegStatus {
  return {
    index,
    leg: `/srv/${'abc'.charAt(index)}.img`,
    state: 'in-sync',
    errors: NO_LEG_ERRORS,
    outOfSyncBytes: 0,
    writeMostly: false,
    failedByHand: false,
    replaces: null,
    note: null,
    recovery: null,
    reason: null,
    cause: null,
    readLatencyUs: null,
    slow: false,
    healedBlocks: 0,
    ...overrides,
  };
}

/**
 * Returns the status of `data`, a healthy 1 GiB mirror with two legs and no clients, with
 * `overrides` applied.
 */
export function makeDeviceStatus(overrides: Partial<DeviceStatus> = {}): DeviceStatus {
  const device: DeviceStatus = {
    conditions: [],
    name: 'data',
    sizeBytes: 2 ** 30,
    target: 'mirror',
    uuid: null,
    readOnly: false,
    metadata: 'internal',
    state: 'in-sync',
    onPeerLoss: 'continue',
    options: withDefaults({ exclusive: true }),
    waitsFor: [],
    uri: null,
    connections: 0,
    attached: [],
    mounts: [],
    eventNr: 0,
    regions: null,
    bitmap: null,
    resync: null,
    scrub: null,
    legStatesToken: null,
    epoch: null,
    checksumCoverage: null,
    badBlocks: [],
    snapshots: null,
    transfers: [],
    regionMap: null,
    legs: [makeLegStatus(0), makeLegStatus(1)],
    reason: null,
    cause: null,
    ...overrides,
  };
  return { ...device, conditions: listConditions(device, { sinceMs: 0, incidents: [] }, 0) };
}

/**
 * The status of a completed scrub that found 1 MiB on which the legs differ, and repaired nothing.
 */
export const SCRUB_WITH_MISMATCH: ScrubStatus = {
  state: 'done',
  reason: null,
  cause: null,
  repair: 'none',
  fromLeg: null,
  doneBytes: 2 ** 30,
  totalBytes: 2 ** 30,
  bytesPerSecond: null,
  etaSeconds: null,
  atMs: Date.UTC(2026, 11, 22),
  mismatchedBytes: 2 ** 20,
  voters: [0, 1],
  holeSectors: 0,
  outOfSyncSectors: 0,
  mismatchedSectors: 2048,
  repairedSectors: 0,
  unreadableSectors: 0,
  mismatchedRanges: 1,
  mismatches: [{ sector: 0, sectors: 2048, groups: [[0], [1]], repaired: false }],
  unreadable: [],
};
