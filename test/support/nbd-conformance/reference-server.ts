/* A conforming NBD server that runs in the test process, for tests of the conformance checks. */

import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { MemoryDevice } from '../fakes/memory-device.ts';
import { NO_STORES } from '../nbd/no-stores.ts';

/**
 * Starts dmiod's NBD server on the Unix socket `path`, with a 128 MiB in-memory export named
 * `disk`.
 */
export async function startReferenceServer(path: string): Promise<NbdServer> {
  const loop = createNodeLoop();
  const device = new MemoryDevice({ loop, sectors: 2 ** 18 });
  // Make the disk pretend to be a mirror, so that the export offers the metadata context
  // `x-dmiod:mirror` in addition to `base:allocation`.
  Object.assign(device, { hasMirrorState: true, getMirrorState: undefined });
  const exports = new ExportTable();
  exports.add(new Export({ name: 'disk', device }));
  const server = new NbdServer({ ...NO_STORES, exports, loop });
  await server.listen({ kind: 'unix', path });
  return server;
}
