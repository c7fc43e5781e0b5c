import { MAX_REGIONS } from '../base/error-bits.ts';

const MIN_LEGS = 2;

/** `nbd://HOST/NAME`, `nbd+unix:///NAME?socket=PATH`, `dm:NAME`: every other leg is a path. */
export function isLegUri(leg: string): boolean {
  return /^(?:nbds?(?:\+unix)?:\/\/|dm:)/.test(leg);
}

/** `backup:10809`, `[::1]:10809/disk`, `nbd:localhost:10809`, as qemu has it, and `backup:/srv/b.img`. */
const ADDRESS = /^nbds?(?:\+unix)?:|^[^/]+:(?:\d{1,5}(?:\/|$)|\/)/;
/** `8:16`, as the kernel calls a disk in a table. */
const NUMBER = /^\d+:\d+$/;

/**
 * What is wrong with the first of these legs that would become a file, and was meant to be another server's export.
 * Undefined: nothing.
 */
export function legNameError(legs: readonly string[]): string | undefined {
  const leg = legs.find((one) => ADDRESS.test(one) && !isLegUri(one) && !NUMBER.test(one));
  if (leg === undefined) return undefined;
  const uris = 'nbd://HOST:PORT/NAME or nbd+unix:///NAME?socket=PATH';
  return `invalid leg ${leg}: for an NBD server, use ${uris}. For a file with this name, use ./${leg}`;
}

const LOWER = 'dm:';

/** The device that the leg is, of the same daemon; undefined: it is none. */
export function lowerNameOf(leg: string): string | undefined {
  return leg.startsWith(LOWER) ? leg.slice(LOWER.length) : undefined;
}

/** Another server's. */
export function isExport(leg: string): boolean {
  return isLegUri(leg) && lowerNameOf(leg) === undefined;
}

/** What the device is called where it is a leg. */
export function legOfDevice(name: string): string {
  return LOWER + name;
}

/** What is wrong with the number of legs of a new mirror, or undefined. */
export function legCountError(count: number): string | undefined {
  if (count >= MIN_LEGS && count <= MAX_REGIONS) return undefined;
  return `a mirror needs ${MIN_LEGS} to ${MAX_REGIONS} legs, got ${count}`;
}
