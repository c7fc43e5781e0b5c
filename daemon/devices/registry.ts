/** The devices of a daemon by name, for who asks for one of them, for those that serve, or for all. */
import { ControlError } from '../../core/control/error.ts';
import { validateDeviceName } from '../../core/control/name.ts';
import type { LinesReport } from '../../core/control/status.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';

type Entry = Device | FailedDevice;

export class DeviceRegistry extends Map<string, Entry> {
  /** @throws ControlError no-device */
  getOrThrow(name: string): Entry {
    const entry = this.get(name);
    if (entry === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
    return entry;
  }

  /** @throws ControlError no-device; io: it is failed */
  getRunning(name: string): Device {
    const entry = this.getOrThrow(name);
    if (entry instanceof Device) return entry;
    throw new ControlError('io', `device ${name} has failed: ${entry.reasonWithHint}`);
  }

  /** Undefined: it is none, or it serves. */
  getFailed(name: string): FailedDevice | undefined {
    const entry = this.get(name);
    return entry instanceof FailedDevice ? entry : undefined;
  }

  /**
   * What a set that was found becomes: the device that it is by our records and that could not start,
   * or a new one.
   * @throws ControlError exists, bad-argument
   */
  resolveAssembleTarget(
    mirrorUuid: string,
    mirrorName: string,
    requestedName: string | null,
  ): { readonly name: string; readonly record: DeviceRecord | null } {
    const existing = this.findFailedByUuid(mirrorUuid);
    const name = requestedName ?? existing?.name ?? mirrorName;
    const hint = requestedName === null ? '. To use another name, add --name NAME' : '';
    const errorText = validateDeviceName(name);
    if (errorText !== undefined) throw new ControlError('bad-argument', `${errorText}${hint}`);
    if (existing !== undefined && existing.name !== name) {
      throw new ControlError(
        'exists',
        `this mirror already exists as device ${existing.name}. Omit --name`,
      );
    }
    if (existing === undefined && this.has(name)) {
      throw new ControlError('exists', `device ${name} already exists${hint}`);
    }
    return { name, record: existing?.record ?? null };
  }

  /**
   * What a failed device remembers of its set holds against legs that are older: they start no other.
   * @throws ControlError exists: the set is another device than this one
   */
  checkMirrorUnclaimed(mirrorUuid: string, name: string): void {
    const existing = this.findFailedByUuid(mirrorUuid);
    if (existing === undefined || existing.name === name) return;
    throw new ControlError(
      'exists',
      `this mirror already exists as the failed device ${existing.name}. To ` +
        'start it from these legs, use dmio assemble',
    );
  }

  /** @throws ControlError exists: the set is a device that runs */
  private findFailedByUuid(mirrorUuid: string): FailedDevice | undefined {
    const running = this.listRunning().find(({ definition }) => definition.setUuid === mirrorUuid);
    if (running !== undefined) {
      throw new ControlError(
        'exists',
        `this mirror is already running as device ${running.name}. To re-add ` +
          `a leg, run: dmio leg re-add ${running.name} LEG`,
      );
    }
    const failed = [...this.values()].filter((entry) => entry instanceof FailedDevice);
    return failed.find(({ record }) => record?.setUuid === mirrorUuid);
  }

  listRunning(): readonly Device[] {
    return [...this.values()].filter((entry) => entry instanceof Device);
  }

  /** A device that goes away while it is asked is left out, unless it was asked for by name. */
  async query<T>(
    name: string | undefined,
    getResult: (entry: Entry) => T | Promise<T>,
  ): Promise<readonly T[]> {
    const results = this.select(name).map(async (entry) => {
      try {
        return [await getResult(entry)];
      } catch (error) {
        if (name === undefined && this.get(entry.name) !== entry) return [];
        throw error;
      }
    });
    return (await Promise.all(results)).flat();
  }

  queryLines(
    name: string | undefined,
    method: 'printedTable' | 'statusLines',
  ): Promise<LinesReport['devices']> {
    return this.query(name, async (entry) => ({ name: entry.name, lines: await entry[method]() }));
  }

  private select(name: string | undefined): readonly Entry[] {
    if (name !== undefined) return [this.getOrThrow(name)];
    return [...this.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  }
}
