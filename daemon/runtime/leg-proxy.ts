import type { BlockDevice } from '../../core/block/device.ts';
import { ProxyBlockDevice } from '../legs/proxy-device.ts';
import type { Runner } from './runner.ts';

/** A leg that its mirror has, for the control thread: the connections of a remote one may be in another. */
export function createLegProxy(
  runner: Runner,
  leg: string,
  geometry: Pick<BlockDevice, 'sectors' | 'limits' | 'loop'>,
): BlockDevice {
  return new ProxyBlockDevice(leg, geometry, (command) =>
    runner.call('leg-block', { leg, order: command }),
  );
}
