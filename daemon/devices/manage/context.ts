import { ControlError } from '../../../core/control/error.ts';
import type { TargetEnvironment } from '../../../core/dm/target.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { Stack } from '../../legs/stack.ts';
import type { Runner } from '../../runtime/runner.ts';
import type { DeviceSnapshot } from '../../runtime/status.ts';
import type { LegKey } from '../../state/leg-keys.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { DeviceRecorder, ListedLeg } from '../../state/device-record.ts';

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
  /** Tells who had these legs before, by what tells them from others: see checks/ownership.ts. */
  readonly noteTaken: (taken: ReadonlyMap<string, LegKey>) => Promise<void>;
}

/** @throws ControlError unsupported: it is no mirror */
export async function mirrorOf({ name, runner }: LegWork): Promise<DeviceSnapshot> {
  const snapshot = await runner.call('snapshot', null);
  if (snapshot.regions !== null) return snapshot;
  throw new ControlError('unsupported', `device ${name} is not a mirror, so it has no legs`);
}

/**
 * Where the legs of a mirror are, on record: the device file lists a leg before the mirror writes there, and until it
 * is closed. So the next start finds each that may be believed.
 */

export class LegList {
  private readonly recorder: DeviceRecorder;
  private readonly runner: Runner;

  constructor(recorder: DeviceRecorder, runner: Runner) {
    this.recorder = recorder;
    this.runner = runner;
  }

  /** A leg is about to come, or to be found elsewhere. @throws ControlError io: it is not listed */
  async add(leg: ListedLeg): Promise<void> {
    const legs = (await this.legs()).filter(({ uuid }) => uuid !== leg.uuid);
    try {
      await this.recorder.list([...legs, leg]);
    } catch (error) {
      await this.renew();
      throw error;
    }
  }

  /** Legs have come, gone, or have their metadata elsewhere. What cannot be written now is written the next time. */
  async renew(): Promise<void> {
    const listed = this.legs().then((legs) => this.recorder.list(legs));
    // The device may be going away.
    await listed.catch(() => undefined);
  }

  private async legs(): Promise<readonly LegRecord[]> {
    return (await this.runner.call('mirror-record', null))?.legs ?? [];
  }
}
