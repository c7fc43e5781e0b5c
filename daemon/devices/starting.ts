/**
 * Tracks the devices that the daemon knows but has not started yet.
 *
 * The daemon opens its sockets before it starts any device, so that a slow device delays only its own
 * users. Until the first attempt to start a device has ended, the status shows `starting`, and NBD
 * clients and commands that need the device wait here.
 */
import { ControlError } from '../../core/control/error.ts';
import { splitSnapshotName } from '../../core/control/name.ts';
import type { DeviceStatus } from '../../core/control/status.ts';
import type { DeviceRecord } from '../state/device-record.ts';
import { getRecordedStatus } from './failed-device.ts';

/** A device whose start is queued or in progress. */
export class StartingDevice {
  readonly name: string;
  readonly legs: readonly string[];
  /** Resolves when the device no longer counts as starting, even if it has failed. */
  readonly ended: Promise<void>;
  readonly end: () => void;
  private readonly record: DeviceRecord | null;

  constructor(name: string, legs: readonly string[], record: DeviceRecord | null) {
    this.name = name;
    this.legs = legs;
    this.record = record;
    ({ promise: this.ended, resolve: this.end } = Promise.withResolvers<void>());
  }

  status(): DeviceStatus {
    const recorded = getRecordedStatus(this.name, this.record);
    return { ...recorded, state: 'starting', reason: null, cause: null };
  }
}

/** The devices that are starting, by name. */
export class StartingDevices {
  private readonly devices = new Map<string, StartingDevice>();
  /** The running devices whose snapshots are not exported yet, because the store is still loading. */
  private readonly loadingStores = new Map<string, Promise<void>>();
  private readonly onEnded: (name: string) => void;

  constructor(onEnded: (name: string) => void) {
    this.onEnded = onEnded;
  }

  get(name: string): StartingDevice | undefined {
    return this.devices.get(name);
  }

  list(): readonly StartingDevice[] {
    return [...this.devices.values()];
  }

  add(name: string, legs: readonly string[], record: DeviceRecord | null): void {
    this.devices.set(name, new StartingDevice(name, legs, record));
  }

  /** Records that the attempt to start a device has succeeded, has failed or was canceled. */
  onAttempted(name: string): void {
    const device = this.devices.get(name);
    if (device === undefined) return;
    this.devices.delete(name);
    device.end();
    this.onEnded(name);
  }

  /** Makes the clients of a device's snapshots wait until `loaded` resolves. */
  onStoreLoading(name: string, loaded: Promise<unknown>): void {
    const ended = loaded.then(() => {
      if (this.loadingStores.get(name) === ended) this.loadingStores.delete(name);
      this.onEnded(name);
    });
    this.loadingStores.set(name, ended);
  }

  /**
   * Returns a promise if an NBD client must wait before it asks again for the export, and otherwise
   * undefined. The empty name stands for the default export or the list, which depend on all devices.
   */
  findExportDelay(exportName: string): Promise<void> | undefined {
    if (exportName === '') return this.list().at(-1)?.ended;
    const { device, snapshot } = splitSnapshotName(exportName);
    const store = snapshot === null ? undefined : this.loadingStores.get(device);
    return this.devices.get(device)?.ended ?? store;
  }

  /**
   * Resolves when the devices that `isNeeded` selects are no longer starting.
   * @throws ControlError with code `unreachable` if `signal` is aborted first
   */
  async waitFor(isNeeded: (device: StartingDevice) => boolean, signal: AbortSignal): Promise<void> {
    const needed = this.list().filter(isNeeded);
    if (needed.length === 0) return;
    await new Promise<void>((resolve) => {
      const wake = (): void => {
        signal.removeEventListener('abort', wake);
        resolve();
      };
      signal.addEventListener('abort', wake);
      void Promise.all(needed.map(({ ended }) => ended)).then(wake);
    });
    if (signal.aborted) throw new ControlError('unreachable', 'the daemon is shutting down');
  }
}
