import type { BlockDevice } from '../../core/block/device.ts';
import { LowerDevice } from '../legs/proxy-device.ts';
import type { Runner } from './runner.ts';

/** A leg that its mirror has, for the control thread: the connections of a remote one may be in another. */
export function legInUse(
  runner: Runner,
  leg: string,
  shape: Pick<BlockDevice, 'sectors' | 'limits' | 'loop'>,
): BlockDevice {
  return new LowerDevice(leg, shape, (order) => runner.call('leg-block', { leg, order }));
}
