/*
 * Classifies and validates the names of legs. A leg is one copy of a RAID 1 mirror's data, and its
 * name has one of three forms:
 *
 * - A path names a local file or block device.
 * - An NBD URI, such as `nbd://HOST/NAME` or `nbd+unix:///NAME?socket=PATH`, names a remote leg.
 * - `dm:NAME` names a stacked leg, which is another device of the same daemon.
 */

import { MAX_REGIONS } from '../base/error-bits.ts';

const MIN_LEGS = 1;

/** Returns true for a remote or stacked leg, and false for a path. */
export function isLegUri(leg: string): boolean {
  return /^(?:nbds?(?:\+unix)?:\/\/|dm:)/.test(leg);
}

/**
 * Matches names that look like network addresses: `backup:10809`, `[::1]:10809/disk`, qemu's
 * `nbd:localhost:10809`, and scp's `backup:/srv/b.img`.
 */
const ADDRESS_PATTERN = /^nbds?(?:\+unix)?:|^[^/]+:(?:\d{1,5}(?:\/|$)|\/)/;
/**
 * Matches a device number such as `8:16`, which is how a kernel device-mapper table names a disk.
 */
const MAJOR_MINOR_PATTERN = /^\d+:\d+$/;

/**
 * Returns an error message for the first leg that looks like a network address but is neither a URI
 * nor a device number, or undefined if there is no such leg. Without this check, a mistyped address
 * would be taken as the name of a local file.
 */
export function validateLegNames(legs: readonly string[]): string | undefined {
  const leg = legs.find(
    (name) => ADDRESS_PATTERN.test(name) && !isLegUri(name) && !MAJOR_MINOR_PATTERN.test(name),
  );
  if (leg === undefined) return undefined;
  const uris = 'nbd://HOST:PORT/NAME or nbd+unix:///NAME?socket=PATH';
  return `invalid leg ${leg}: for an NBD server, use ${uris}. For a file with this name, use ./${leg}`;
}

const STACKED_PREFIX = 'dm:';

/** Returns NAME for a leg of the form `dm:NAME`, and undefined for any other leg. */
export function parseStackedDeviceName(leg: string): string | undefined {
  return leg.startsWith(STACKED_PREFIX) ? leg.slice(STACKED_PREFIX.length) : undefined;
}

/** Returns true if the leg is an export of an NBD server. */
export function isRemoteLeg(leg: string): boolean {
  return isLegUri(leg) && parseStackedDeviceName(leg) === undefined;
}

/** Returns the leg name, `dm:NAME`, that refers to the given device. */
export function toStackedLegName(name: string): string {
  return STACKED_PREFIX + name;
}

/**
 * Returns an error message unless `count` is from 1 to 64, the number of legs that a new mirror can
 * have, and otherwise undefined. The upper limit exists because a write goes to all legs in one
 * dm-io request, which can address 64 devices.
 */
export function validateLegCount(count: number): string | undefined {
  if (count >= MIN_LEGS && count <= MAX_REGIONS) return undefined;
  return `a mirror needs ${MIN_LEGS} to ${MAX_REGIONS} legs, got ${count}`;
}
