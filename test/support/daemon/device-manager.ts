import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG, type Log } from '../../../core/base/ports.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import { resolveStartSource } from '../../../daemon/config/devices.ts';
import type { DeviceConfig } from '../../../daemon/config/schema.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { DeviceManager } from '../../../daemon/devices/manager.ts';
import type { DeviceRequest } from '../../../daemon/devices/create/spec.ts';
import { NODE_CLOCK } from '../../../daemon/os/clock.ts';
import { NbdServer } from '../../../daemon/net/server.ts';
import { createNodeLoop } from '../../../daemon/os/node-loop.ts';
import { StateStore } from '../../../daemon/state/store.ts';
import { allocateAligned } from '../../../daemon/os/aligned-memory.ts';
import { createTempDir } from '../util/temp-dir.ts';

/** No leg is tried again behind the back of a test, however slow the machine is. */
const DELAYED_RE_ADD = { isAutomatic: true, delayMs: 3_600_000 };

/** A daemon's devices on Node's engine, without listeners. `store` null: no state directory. */
export function createDeviceManager(
  store: StateStore | null,
  log: Log = SILENT_LOG,
): DeviceManager {
  const exports = new ExportTable();
  const loop = createNodeLoop();
  return new DeviceManager({
    environment: { loop, clock: NODE_CLOCK, log: SILENT_LOG, allocate: allocateAligned },
    exports,
    store,
    engine: 'node',
    reAddPolicy: DELAYED_RE_ADD,
    server: new NbdServer({ exports, loop }),
    log,
    configured: () => [],
    getUri: () => null,
    getAttachedPath: () => undefined,
    publishEvent: () => undefined,
  });
}

/** As the config file asks for a device. */
export function toDeviceRequest(name: string, config: DeviceConfig): DeviceRequest {
  return resolveStartSource(name, config, undefined) as DeviceRequest;
}

/** What its clients read and write. */
export function getBlockDevice({ exported }: Device): Export['device'] {
  if (exported instanceof Export) return exported.device;
  throw new Error('the device lives in another thread');
}

/** For each test of a file: a new folder, and a daemon's devices with their state directory in it. */
export class TestHost {
  store!: StateStore;
  manager!: DeviceManager;
  private dir = '';
  private isRunning = false;

  constructor() {
    beforeEach(async () => {
      this.dir = createTempDir();
      await this.start();
    });
    afterEach(() => this.stop());
  }

  path(name: string): string {
    return join(this.dir, name);
  }

  /** Makes a file of zeros; its path. */
  createZeroFile(name: string, bytes = 2 ** 20): string {
    writeFileSync(this.path(name), Buffer.alloc(bytes));
    return this.path(name);
  }

  /** The next daemon, without any device yet; the one before has ended. */
  async start(log?: Log): Promise<void> {
    await this.stop();
    this.store = StateStore.open(this.path('state'));
    this.manager = createDeviceManager(this.store, log);
    this.isRunning = true;
  }

  async stop(): Promise<void> {
    if (!this.isRunning) return;
    this.isRunning = false;
    await this.manager.stopAll(0);
    this.store.close();
  }

  /** The next daemon; only these devices start. */
  async restart(...names: readonly string[]): Promise<void> {
    await this.start();
    for (const name of names) await this.restore(name);
  }

  restore(name: string): Promise<void> {
    return this.manager.restore(this.store.find(name)?.record as never);
  }

  async create(
    name: string,
    config: DeviceConfig,
    overrides: Partial<DeviceRequest> = {},
  ): Promise<Device> {
    const { device } = await this.manager.create({
      ...toDeviceRequest(name, config),
      ...overrides,
    });
    return device;
  }

  remove(name: string): Promise<unknown> {
    return this.manager.remove(name, false, () => Promise.resolve());
  }

  async getStatus(name: string): Promise<DeviceStatus> {
    const [status] = await this.manager.status(name);
    return status as DeviceStatus;
  }

  async waitForSync(name: string): Promise<void> {
    await this.manager.wait(name, {}, new AbortController().signal);
  }
}
