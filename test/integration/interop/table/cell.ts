/*
 * Defines the rows (NBD features) and columns (clients) of the interoperability table. See
 * ../table.test.ts.
 */

import type { InteropServer } from './server.ts';

export const TOOLS = ['libnbd', 'qemu', 'nbd-client'] as const;
export type Tool = (typeof TOOLS)[number];

/** Exercises one feature with one client, and throws if the result is wrong. */
type FeatureTest = (server: InteropServer) => Promise<void>;

/**
 * A test, or a string that explains why there is none and names any other test that covers the
 * feature.
 */
type Cell = FeatureTest | string;

export const FEATURES = [
  'GO with INFO_EXPORT',
  'EXPORT_NAME',
  'LIST',
  'INFO, ABORT',
  'NAME, DESCRIPTION',
  'LIST_META_CONTEXT',
  'Unicode export name with spaces',
  'unknown export name, up to 4096 bytes',
  'Unix socket and TCP',
  'BLOCK_SIZE',
  'unaligned single-byte I/O',
  '32 MiB in one request',
  'many requests in flight',
  'several connections (CAN_MULTI_CONN)',
  'FLUSH',
  'FUA',
  'TRIM',
  'WRITE_ZEROES, NO_HOLE',
  'FAST_ZERO',
  'CACHE',
  'simple replies',
  'structured replies, holes in READ',
  'DF',
  'error messages',
  'base:allocation',
  'x-dmiod:mirror',
  'qemu:dirty-bitmap',
  'read-only',
  'TLS with a certificate',
  'TLS with a pre-shared key',
  'TLS is enforced',
  'resized device',
  'socket activation',
] as const;
export type Feature = (typeof FEATURES)[number];

export type Column = Readonly<Record<Feature, Cell>>;
