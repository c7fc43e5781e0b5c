/** The devices of a daemon by name, for who asks for one of them, for those that serve, or for all. */
import { ControlError } from '../../core/control/error.ts';
import { nameError } from '../../core/control/name.ts';
import type { LinesReport } from '../../core/control/status.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { Device } from './device.ts';
import { FailedDevice } from './failed-device.ts';

type Entry = Device | FailedDevice;

export class DeviceList extends Map<string, Entry> {
  /** @throws ControlError no-device */
  known(name: string): Entry {
    const entry = this.get(name);
    if (entry === undefined) throw new ControlError('no-device', `device ${name} does not exist`);
    return entry;
  }

  /** @throws ControlError no-device; io: it is failed */
  serving(name: string): Device {
    const entry = this.known(name);
    if (entry instanceof Device) return entry;
    throw new ControlError('io', `device ${name} has failed: ${entry.reasonAndWay}`);
  }

  /** Undefined: it is none, or it serves. */
  failed(name: string): FailedDevice | undefined {
    const entry = this.get(name);
    return entry instanceof FailedDevice ? entry : undefined;
  }

  /**
   * What a set that was found becomes: the device that it is by our records and that could not start,
   * or a new one.
   * @throws ControlError exists, bad-argument
   */
  placeOfSet(
    setUuid: string,
    setName: string,
    asked: string | null,
  ): { readonly name: string; readonly record: DeviceRecord | null } {
    const ours = this.failedOf(setUuid);
    const name = asked ?? ours?.name ?? setName;
    const way = asked === null ? '. To use another name, add --name NAME' : '';
    const problem = nameError(name);
    if (problem !== undefined) throw new ControlError('bad-argument', `${problem}${way}`);
    if (ours !== undefined && ours.name !== name) {
      throw new ControlError(
        'exists',
        `this mirror already exists as device ${ours.name}. Omit --name`,
      );
    }
    if (ours === undefined && this.has(name)) {
      throw new ControlError('exists', `device ${name} already exists${way}`);
    }
    return { name, record: ours?.record ?? null };
  }

  /**
   * What a failed device remembers of its set holds against legs that are older: they start no other.
   * @throws ControlError exists: the set is another device than this one
   */
  refuseOtherOf(setUuid: string, name: string): void {
    const ours = this.failedOf(setUuid);
    if (ours === undefined || ours.name === name) return;
    throw new ControlError(
      'exists',
      `this mirror already exists as the failed device ${ours.name}. To ` +
        'start it from these legs, use dmio assemble',
    );
  }

  /** @throws ControlError exists: the set is a device that runs */
  private failedOf(setUuid: string): FailedDevice | undefined {
    const running = this.running().find(({ identity }) => identity.setUuid === setUuid);
    if (running !== undefined) {
      throw new ControlError(
        'exists',
        `this mirror is already running as device ${running.name}. To re-add ` +
          `a leg, run: dmio leg re-add ${running.name} LEG`,
      );
    }
    const failed = [...this.values()].filter((entry) => entry instanceof FailedDevice);
    return failed.find(({ record }) => record?.setUuid === setUuid);
  }

  running(): readonly Device[] {
    return [...this.values()].filter((entry) => entry instanceof Device);
  }

  /** A device that goes away while it is asked is left out, unless it was asked for by name. */
  async ask<T>(
    name: string | undefined,
    question: (entry: Entry) => T | Promise<T>,
  ): Promise<readonly T[]> {
    const answers = this.select(name).map(async (entry) => {
      try {
        return [await question(entry)];
      } catch (error) {
        if (name === undefined && this.get(entry.name) !== entry) return [];
        throw error;
      }
    });
    return (await Promise.all(answers)).flat();
  }

  lines(
    name: string | undefined,
    which: 'printedTable' | 'statusLines',
  ): Promise<LinesReport['devices']> {
    return this.ask(name, async (entry) => ({ name: entry.name, lines: await entry[which]() }));
  }

  private select(name: string | undefined): readonly Entry[] {
    if (name !== undefined) return [this.known(name)];
    return [...this.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  }
}
