import { MAX_REGIONS } from '../base/error-bits.ts';

const MIN_LEGS = 2;

/** `nbd://HOST/NAME`, `nbd+unix:///NAME?socket=PATH`, `dm:NAME`: every other leg is a path. */
export function isLegUri(leg: string): boolean {
  return /^(?:nbds?(?:\+unix)?:\/\/|dm:)/.test(leg);
}

/** `backup:10809`, `[::1]:10809/disk`, `nbd:localhost:10809`, as qemu has it, and `backup:/srv/b.img`. */
const ADDRESS_PATTERN = /^nbds?(?:\+unix)?:|^[^/]+:(?:\d{1,5}(?:\/|$)|\/)/;
/** `8:16`, as the kernel calls a disk in a table. */
const MAJOR_MINOR_PATTERN = /^\d+:\d+$/;

/**
 * What is wrong with the first of these legs that would become a file, and was meant to be another server's export.
 * Undefined: nothing.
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

/** The device that the leg is, of the same daemon; undefined: it is none. */
export function parseStackedDeviceName(leg: string): string | undefined {
  return leg.startsWith(STACKED_PREFIX) ? leg.slice(STACKED_PREFIX.length) : undefined;
}

/** Another server's. */
export function isRemoteLeg(leg: string): boolean {
  return isLegUri(leg) && parseStackedDeviceName(leg) === undefined;
}

/** What the device is called where it is a leg. */
export function toStackedLegName(name: string): string {
  return STACKED_PREFIX + name;
}

/** What is wrong with the number of legs of a new mirror, or undefined. */
export function validateLegCount(count: number): string | undefined {
  if (count >= MIN_LEGS && count <= MAX_REGIONS) return undefined;
  return `a mirror needs ${MIN_LEGS} to ${MAX_REGIONS} legs, got ${count}`;
}
