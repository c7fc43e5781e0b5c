/*
 * Defines the dependencies that the code for adding and removing the legs of a running mirror
 * shares, and keeps the list of legs in the device record current.
 */

import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import type { TargetEnvironment } from '../../../core/target/target.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import type { Runner } from '../../engine/running-device/runner.ts';
import type { RuntimeStatus } from '../../engine/running-device/status.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import type { EventData } from '../../../core/control/events.ts';
import type { DeviceRecordWriter, ListedLeg } from '../../state/device-record.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';

export interface LegContext {
  readonly name: string;
  readonly mirrorUuid: string | null;
  readonly runner: Runner;
  readonly currentLegs: OpenLegs;
  readonly environment: TargetEnvironment;
  /** The device option `preallocate`, which cannot change while the device runs. */
  readonly preallocates: boolean;
  /** Saves the mirror's list of legs in the device record. */
  readonly legList: Pick<PersistedLegList, 'add' | 'refresh'>;
  /** Each write of the record includes the keys and write stamps of the open legs. */
  readonly recordWriter: Pick<DeviceRecordWriter, 'commit' | 'save'>;
  /** Has `host` extend its leg file to `sectors`, if it can spare `neededBytes`. @throws ControlError */
  readonly extendPeerLeg: (host: string, sectors: number, neededBytes: number) => Promise<void>;
  readonly publish: (event: EventData) => void;
}

/**
 * Returns the current status of the mirror.
 * @throws ControlError with code `unsupported` if the device is not a mirror
 */
export async function requireMirrorStatus({
  name,
  runner,
}: LegContext): Promise<RuntimeStatus & { readonly spec: MirrorSpec }> {
  const { spec, ...status } = await runner.call('status', null);
  if (spec.kind === 'mirror') return { ...status, spec };
  throw new ControlError('unsupported', `device ${name} is not a mirror, so it has no legs`);
}

/**
 * Maintains the list of legs in the device record. A leg is listed before the mirror writes to the
 * leg and until the leg is closed, so that the next start finds every leg that may be in sync.
 * A returning disk that udev has linked is found without that.
 */
export class PersistedLegList {
  private readonly recordWriter: DeviceRecordWriter;
  private readonly runner: Runner;

  constructor(recordWriter: DeviceRecordWriter, runner: Runner) {
    this.recordWriter = recordWriter;
    this.runner = runner;
  }

  /**
   * Durably lists a leg that is about to be added, or the new path of a leg that has moved.
   * @throws ControlError with code `io`, in which case the leg must not be used
   */
  async add(leg: ListedLeg): Promise<void> {
    const legs = (await this.currentLegs()).filter(({ uuid }) => uuid !== leg.uuid);
    await this.recordWriter.commit({ legs: [...legs, leg] });
  }

  /** Saves the mirror's current legs. Does nothing if the mirror has stopped. */
  async refresh(): Promise<void> {
    const legs = await this.currentLegs().catch(fallBackOn(isControlError, null));
    if (legs !== null) await this.recordWriter.save({ legs });
  }

  private async currentLegs(): Promise<readonly LegRecord[]> {
    return (await this.runner.call('get-leg-states', null))?.legs ?? [];
  }
}
