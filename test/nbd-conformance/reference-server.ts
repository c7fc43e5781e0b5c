import { Export } from '../../core/export/export.ts';
import { ExportTable } from '../../core/export/export-table.ts';
import { NbdServer } from '../../daemon/net/server.ts';
import { createNodeLoop } from '../../daemon/os/node-loop.ts';
import { MemoryDevice } from '../support/fakes/memory-device.ts';

/** Our server in this process: `disk`, with all that the rules are about. */
export async function startReferenceServer(path: string): Promise<NbdServer> {
  const loop = createNodeLoop();
  const device = new MemoryDevice({ loop, sectors: 2 ** 18 });
  // So it has the context of mirrors, too.
  Object.assign(device, { hasMirrorState: true, getMirrorState: undefined });
  const exports = new ExportTable();
  exports.add(new Export({ name: 'disk', device }));
  const server = new NbdServer({ exports, loop });
  await server.listen({ kind: 'unix', path });
  return server;
}
