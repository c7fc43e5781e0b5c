// Runs the contract checks of BlockDevice, dmiod's interface for submitting block I/O, on remote
// legs. A remote leg is a mirror leg that dmiod accesses as an NBD client. Here the server is dmiod
// or a third-party server, and it exports a file.
//
// Every server is tested with the client on io_uring. The client's other I/O backend, the node
// engine, differs only in using Node.js sockets, so it is tested only with nbdkit.
import { join } from 'node:path';

import { SILENT_LOG } from '../../core/base/ports.ts';
import { sectorsToBytes } from '../../core/base/units.ts';
import { NODE_CLOCK, createNodeLoop } from '../../daemon/host/os/timing.ts';
import { openRemoteLeg } from '../../daemon/nbd/remote/leg.ts';
import { needs } from '../support/capabilities.ts';
import { createSparseFile, FILE_SERVERS, type FileServer } from '../support/process/nbd-servers.ts';
import { openLegOnNewPlane } from '../support/uring/remote-leg.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { suite, type DeviceFactory } from '../unit/conformance/block-device.ts';
import type { DeviceTraits } from '../unit/conformance/checks.ts';

const SECTORS = 1024;
/**
 * Selects the checks. `readOnly` means that the leg can also be opened read-only. `sync` is false
 * because the leg needs the Node.js event loop to complete I/O.
 */
const REMOTE_TRAITS: DeviceTraits = {
  startsZeroed: true,
  readOnly: true,
  sync: false,
};

const directory = createTempDir();

for (const [name, start] of Object.entries(FILE_SERVERS)) {
  const file = join(directory, `${name.replaceAll(/\W+/g, '-')}.img`);
  let server: FileServer | undefined;

  /** Resets the exported file to zeros for the next check, and returns the server's URI. */
  const resetAndGetUri = (): string => {
    createSparseFile(file, sectorsToBytes(SECTORS));
    return server?.uri ?? '';
  };
  const nodeEngineFactory: DeviceFactory = async ({ readOnly }) => {
    const loop = createNodeLoop();
    const options = { loop, clock: NODE_CLOCK, log: SILENT_LOG, readOnly };
    const device = await openRemoteLeg(resetAndGetUri(), options);
    return { device, close: () => device.close() };
  };

  describe(name, () => {
    beforeAll(async () => {
      createSparseFile(file, sectorsToBytes(SECTORS));
      server = await start(directory, file);
    });
    afterAll(() => server?.stop());
    if (name === 'nbdkit')
      suite(`an export of ${name}, on the node engine`, nodeEngineFactory, REMOTE_TRAITS);
    describe('with io_uring', () => {
      needs('io_uring');

      suite(
        `an export of ${name}`,
        ({ readOnly }) => openLegOnNewPlane(resetAndGetUri(), readOnly),
        REMOTE_TRAITS,
      );
    });
  });
}
