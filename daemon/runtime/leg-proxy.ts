// Lets the control (main) thread read and write one leg (one copy of the data) of a running mirror.

import type { BlockDevice } from '../../core/block/device.ts';
import { ProxyBlockDevice } from '../legs/proxy-device.ts';
import type { Runner } from './runner.ts';

/**
 * Returns a block device that forwards each bio to the given leg, through the mirror's I/O thread.
 * The control thread cannot always access the leg directly, because the I/O thread may own the
 * connections of a leg that is an NBD export.
 * @param runner makes calls in the mirror's I/O thread
 */
export function createLegProxy(
  runner: Runner,
  leg: string,
  geometry: Pick<BlockDevice, 'sectors' | 'limits' | 'loop'>,
): BlockDevice {
  return new ProxyBlockDevice(leg, geometry, (command) =>
    runner.call('submit-leg-bio', { leg, order: command }),
  );
}
