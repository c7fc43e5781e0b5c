/**
 * Remembers which legs have been connected across hosts since this host booted.
 *
 * `dmio failover A` requires A to be powered off, and A learns of the writes that it has missed only when a
 * mirror next connects one of the volume's legs. Until then, its own leg looks in sync. A host that has booted
 * can therefore vouch for a volume only after such a connection, in either direction.
 *
 * The list is in contacts.json, so that it survives a restart of the daemon. A list that cannot be read or
 * written only makes `dmio failover` more cautious.
 */
import { join } from 'node:path';

import * as z from 'zod';

import type { Log } from '../../../core/base/ports.ts';
import { parseJson } from '../../../core/control/reply.ts';
import { formatPeerUri } from '../../../core/nbd/uri.ts';
import type { WriterRequest } from '../../../core/nbd/writer.ts';
import { readBootId } from '../../host/os/boot-id.ts';
import { describeError } from '../../host/os/system-error.ts';
import { writeVolatileJson } from '../../host/os/state-reader.ts';
import { tryReadFile } from '../../host/os/try-read.ts';

/** A process runs one daemon, so this is global, like the ledger of connections. */
let legs = new Set<string>();
let save = (): void => undefined;

/** Loads the contacts that an earlier daemon has stored in the state directory `dir` since this boot. */
export function openContacts(dir: string, log: Log): void {
  const path = join(dir, 'contacts.json');
  const bootId = readBootId();
  // A schema at the top level would pull its library into the bundle of the worker thread.
  const schema = z.object({ format: z.literal(1), bootId: z.string(), legs: z.array(z.string()) });
  // The file is not synced, so a power failure can leave it absent or truncated.
  const stored = schema.safeParse(parseJson(tryReadFile(path) ?? '')).data;
  legs = new Set(stored !== undefined && stored.bootId === bootId ? stored.legs : []);
  save = () => {
    try {
      writeVolatileJson(path, { format: 1, bootId, legs: [...legs] });
    } catch (error) {
      log.warn({ path, why: describeError(error) }, 'cannot save the contacts with other hosts');
    }
  };
}

/** Notes that `host` has admitted a mirror of another host to its export `name`. Both hosts call this. */
export function recordContact(host: string, name: string, { intent }: WriterRequest): void {
  const leg = formatPeerUri(host, name);
  if ((intent !== 'claim' && intent !== 'reconnect') || legs.has(leg)) return;
  legs.add(leg);
  save();
}

/** Forgets the contacts of these legs, because the witness has let another host continue without this one. */
export function forgetContacts(volumeLegs: readonly string[]): void {
  if (volumeLegs.filter((leg) => legs.delete(leg)).length > 0) save();
}

/** Returns true if `recordContact` has been called for the export `name` of `host` since this boot. */
export function hasContact(host: string, name: string): boolean {
  return legs.has(formatPeerUri(host, name));
}
