import { ControlError } from '../../../core/control/error.ts';
import type { TargetEnvironment } from '../../../core/dm/target.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { DeviceStack } from '../../legs/stack.ts';
import type { Runner } from '../../runtime/runner.ts';
import type { RuntimeStatus } from '../../runtime/status.ts';
import type { LegKey } from '../../state/leg-keys.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { DeviceRecordWriter, ListedLeg } from '../../state/device-record.ts';

/** What changes of a mirror's legs work with. */
export interface LegContext {
  /** Of the device. */
  readonly name: string;
  readonly runner: Runner;
  readonly getCurrentLegs: OpenLegs;
  readonly environment: TargetEnvironment;
  readonly stack: Pick<DeviceStack, 'find' | 'colocate'>;
  /** Null: the device is not on record. */
  readonly legList: PersistedLegList | null;
  /** Makes what `legs` says durable. @throws ControlError io */
  readonly saveRecord: () => Promise<void>;
  /** Tells who had these legs before, by what tells them from others: see checks/ownership.ts. */
  readonly transferOwnership: (taken: ReadonlyMap<string, LegKey>) => Promise<void>;
}

/** @throws ControlError unsupported: it is no mirror */
export async function requireMirrorStatus({ name, runner }: LegContext): Promise<RuntimeStatus> {
  const status = await runner.call('status', null);
  if (status.regions !== null) return status;
  throw new ControlError('unsupported', `device ${name} is not a mirror, so it has no legs`);
}

/**
 * Where the legs of a mirror are, on record: the device file lists a leg before the mirror writes there, and until it
 * is closed. So the next start finds each that may be believed.
 */

export class PersistedLegList {
  private readonly recordWriter: DeviceRecordWriter;
  private readonly runner: Runner;

  constructor(recordWriter: DeviceRecordWriter, runner: Runner) {
    this.recordWriter = recordWriter;
    this.runner = runner;
  }

  /** A leg is about to come, or to be found elsewhere. @throws ControlError io: it is not listed */
  async add(leg: ListedLeg): Promise<void> {
    const legs = (await this.getCurrentLegs()).filter(({ uuid }) => uuid !== leg.uuid);
    try {
      await this.recordWriter.saveLegs([...legs, leg]);
    } catch (error) {
      await this.refresh();
      throw error;
    }
  }

  /** Legs have come, gone, or have their metadata elsewhere. What cannot be written now is written the next time. */
  async refresh(): Promise<void> {
    const saved = this.getCurrentLegs().then((legs) => this.recordWriter.saveLegs(legs));
    // The device may be going away.
    await saved.catch(() => undefined);
  }

  private async getCurrentLegs(): Promise<readonly LegRecord[]> {
    return (await this.runner.call('mirror-record', null))?.legs ?? [];
  }
}
