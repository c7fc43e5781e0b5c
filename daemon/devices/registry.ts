/**
 * The device manager's index of block devices by name. An entry is either a running `Device` or a
 * `FailedDevice`, which could not start or whose I/O thread died. The registry also ensures that
 * one RAID 1 mirror, identified by its UUID, is never listed under two names.
 *
 * A leg is one copy of a mirror's data. A device's record is the JSON file that stores its table,
 * legs and options.
 */
import { ControlError } from '../../core/control/error.ts';
import { validateDeviceName } from '../../core/control/name.ts';
import type { LinesReport } from '../../core/control/status.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';

type Entry = Device | FailedDevice;

/** A map from device name to device, with lookups that throw user-facing errors. */
export class DeviceRegistry extends Map<string, Entry> {
  /**
   * Returns the running or failed device with this name.
   * @throws ControlError with code `no-device`
   */
  getOrThrow(name: string): Entry {
    const entry = this.get(name);
    if (entry === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
    return entry;
  }

  /**
   * Returns the running device with this name.
   * @throws ControlError with code `no-device`; with code `io` if the device has failed
   */
  getRunning(name: string): Device {
    const entry = this.getOrThrow(name);
    if (entry instanceof Device) return entry;
    throw new ControlError('io', `device ${name} has failed: ${entry.reasonWithHint}`);
  }

  /**
   * Returns the failed device with this name, or undefined if the device is running or does not
   * exist.
   */
  getFailed(name: string): FailedDevice | undefined {
    const entry = this.get(name);
    return entry instanceof FailedDevice ? entry : undefined;
  }

  /**
   * Chooses the device for a mirror that `dmio assemble` has found on the legs. If a failed device
   * has the same UUID, returns that device's name and record. Otherwise returns `requestedName`, or
   * else `mirrorName` from the superblock, with a null record.
   * @throws ControlError with code `exists` if the mirror is running, has another name here, or the
   *   name is taken; with code `bad-argument` if the name is invalid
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
   * Checks that a mirror may start as device `name`. The mirror must not start under a second name
   * while a failed device has its record. That record knows which legs were last in sync, and a
   * start without the record could accept outdated legs.
   * @throws ControlError with code `exists` if the mirror is running, or is a failed device with
   *   another name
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

  /**
   * Returns the failed device with this mirror UUID, if any.
   * @throws ControlError with code `exists` if the mirror is running
   */
  private findFailedByUuid(mirrorUuid: string): FailedDevice | undefined {
    const running = this.listRunning().find(({ definition }) => definition.setUuid === mirrorUuid);
    if (running !== undefined) {
      throw new ControlError(
        'exists',
        `this mirror is already running as device ${running.name}. To re-add ` +
          `a leg, run: dmio leg re-add ${shellQuote(running.name)} LEG`,
      );
    }
    const failed = [...this.values()].filter((entry) => entry instanceof FailedDevice);
    return failed.find(({ record }) => record?.setUuid === mirrorUuid);
  }

  listRunning(): readonly Device[] {
    return [...this.values()].filter((entry) => entry instanceof Device);
  }

  /**
   * Calls `getResult` for the named device, or for all devices in name order. When all devices are
   * queried, a device that is removed during the query is omitted instead of causing an error.
   */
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

  /** Returns the table lines or status lines of the named device, or of all devices. */
  queryLines(
    name: string | undefined,
    method: 'printedTable' | 'statusLines',
  ): Promise<LinesReport['devices']> {
    return this.query(name, async (entry) => ({ name: entry.name, lines: await entry[method]() }));
  }

  /**
   * Returns the named device, or all devices in name order.
   * @throws ControlError with code `no-device` for an unknown name
   */
  private select(name: string | undefined): readonly Entry[] {
    if (name !== undefined) return [this.getOrThrow(name)];
    return [...this.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  }
}
