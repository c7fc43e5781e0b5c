import { ControlError } from '../../core/control/error.ts';
import type { TargetEnvironment } from '../../core/dm/target.ts';
import type { OpenLegs } from '../legs/open-legs.ts';
import type { Stack } from '../legs/stack.ts';
import type { Runner } from '../plane/runner.ts';
import type { DeviceSnapshot } from '../plane/snapshot.ts';
import type { LegList } from './leg-list.ts';
import type { LegKey } from '../state/leg-keys.ts';

/** What changes of a mirror's legs work with. */
export interface LegWork {
  /** Of the device. */
  readonly name: string;
  readonly runner: Runner;
  readonly legs: OpenLegs;
  readonly environment: TargetEnvironment;
  readonly stack: Pick<Stack, 'find' | 'gather'>;
  /** Null: the device is not on record. */
  readonly list: LegList | null;
  /** Makes what `legs` says durable. @throws ControlError io */
  readonly record: () => Promise<void>;
  /** Tells who had these legs before, by what tells them from others: see leg-owners.ts. */
  readonly noteTaken: (taken: ReadonlyMap<string, LegKey>) => Promise<void>;
}

/** @throws ControlError unsupported: it is no mirror */
export async function mirrorOf({ name, runner }: LegWork): Promise<DeviceSnapshot> {
  const snapshot = await runner.call('snapshot', null);
  if (snapshot.regions !== null) return snapshot;
  throw new ControlError('unsupported', `device ${name} is not a mirror, so it has no legs`);
}
