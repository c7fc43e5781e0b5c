/*
 * Fixtures for unit tests of the daemon's DeviceManager, which creates, restores and removes
 * devices. The manager runs in the test process and uses real files, but has no control socket and
 * no NBD listener. In its state directory, the manager keeps one record per device: a JSON file
 * from which the device can be started again after a restart.
 */

import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { SILENT_LOG, type Log } from '../../../core/base/ports.ts';
import type { DeviceStatus } from '../../../core/control/status.ts';
import { Export } from '../../../core/export/export.ts';
import { ExportTable } from '../../../core/export/export-table.ts';
import type { Device } from '../../../daemon/devices/device.ts';
import { DeviceManager } from '../../../daemon/devices/manager.ts';
import type { DeviceRequest } from '../../../daemon/devices/create/spec.ts';
import { NODE_CLOCK, createNodeLoop } from '../../../daemon/host/os/timing.ts';
import { NbdServer } from '../../../daemon/nbd/server/server.ts';
import { StateStore } from '../../../daemon/state/store.ts';
import { allocateAligned } from '../../../daemon/host/os/aligned-memory.ts';
import { createTempDir } from '../util/temp-dir.ts';
import type { CommandName, CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import type { Attachments } from '../../../daemon/nbd/attach/attachments.ts';
import { createAndList } from '../../../daemon/service/commands/create.ts';
import { createCommandHandler } from '../../../daemon/service/commands/dispatch.ts';
import { restoreDevice } from '../../../daemon/devices/startup/restart.ts';
import { Witness } from '../../../daemon/witness/witness.ts';
import { Handover } from '../../../daemon/devices/handover/handover.ts';
import { StatsHistory } from '../../../daemon/devices/monitoring/stats-history.ts';
import { provideSpace } from '../../../daemon/devices/resize/auto-grow.ts';
import { IncomingTransfers } from '../../../daemon/devices/snapshots/incoming.ts';
import { NO_STORES } from '../nbd/no-stores.ts';

/**
 * Delays the automatic re-add of failed legs by an hour, so that it never interferes with a test.
 */
const DELAYED_RE_ADD = { isAutomatic: true, delayMs: 3_600_000 };

/**
 * Creates a DeviceManager on the node engine, which performs I/O in the calling thread without
 * io_uring. The default `store` is a new, empty directory. `log` receives the manager's own
 * messages.
 */
export function createDeviceManager(
  store = StateStore.open(createTempDir()),
  log = SILENT_LOG,
): DeviceManager {
  const exports = new ExportTable();
  const loop = createNodeLoop();
  const manager: DeviceManager = new DeviceManager({
    getForwardingHost: () => createHandover(manager),
    onSpaceRequest: (name) => void provideSpace(manager, name),
    onCrashed: () => undefined,
    listMountPoints: () => [],
    listWitnessProblems: () => Promise.resolve([]),
    findAttachmentProblem: () => Promise.resolve(null),
    listExpectedDevices: () => Promise.resolve([]),
    listValidities: () => [],
    environment: { loop, clock: NODE_CLOCK, log: SILENT_LOG, allocate: allocateAligned },
    exports,
    store,
    engine: 'node',
    reAddPolicy: DELAYED_RE_ADD,
    server: new NbdServer({ ...NO_STORES, exports, loop }),
    log,
    awaitDisks: () => undefined,
    getUri: () => null,
    getAttachedPath: () => undefined,
  });
  return manager;
}

function createHandover(manager: DeviceManager): Handover {
  return new Handover(manager, { getAccessRules: () => undefined, onResized: () => undefined });
}

const NO_ATTACHMENTS: Partial<Attachments> = {
  listWithSnapshots: () => [],
  detachWithSnapshots: () => Promise.resolve(),
  forgetIoErrors: () => undefined,
  listExpectedDevices: () => Promise.resolve([]),
};

/** Runs a command through the daemon's dispatcher. By default, nothing is attached. */
export function runCommand<C extends CommandName>(
  manager: DeviceManager,
  command: C,
  args: CommandArgs<C>,
  {
    attachments = NO_ATTACHMENTS,
    signal = new AbortController().signal,
  }: { attachments?: Partial<Attachments>; signal?: AbortSignal } = {},
): Promise<CommandResults[C]> {
  const handle = createCommandHandler({
    manager,
    handover: createHandover(manager),
    witness: new Witness(manager, { takeOver: () => Promise.resolve(), isLeaving: () => false }),
    history: new StatsHistory((name) => manager.stats(name)),
    attachments: attachments as Attachments,
    incoming: new IncomingTransfers(manager, '/nonexistent'),
  });
  return handle({ id: 1, command, args }, signal) as Promise<CommandResults[C]>;
}

/** The fields of a request for a new device that a test cares about. */
export type RequestFields = Partial<Omit<DeviceRequest, 'name'>>;

/** Returns a request like that of `dmio create`. */
export function toDeviceRequest(name: string, fields: RequestFields): DeviceRequest {
  return {
    name,
    options: {},
    assumeClean: false,
    readOnly: false,
    ...fields,
  };
}

/**
 * Returns the block device that the clients of this device read and write.
 * @throws Error if a worker thread serves the device.
 */
export function getBlockDevice({ exported }: Device): Export['device'] {
  if (exported instanceof Export) return exported.device;
  throw new Error('the device lives in another thread');
}

/**
 * Gives each test of a file a new temporary directory and a running DeviceManager whose state
 * directory is inside that directory. The constructor registers the beforeEach and afterEach hooks.
 */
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

  /** Creates a zero-filled file in the test's directory and returns its path. */
  createZeroFile(name: string, bytes = 2 ** 20): string {
    writeFileSync(this.path(name), Buffer.alloc(bytes));
    return this.path(name);
  }

  /** Stops the current manager and starts a new one, without restoring any device. */
  async start(log?: Log): Promise<void> {
    await this.stop();
    this.store = StateStore.open(this.path('state'));
    this.manager = createDeviceManager(this.store, log);
    this.isRunning = true;
  }

  /**
   * Stops all devices without waiting for clients, keeps their records, and closes the state
   * directory. Does nothing if already stopped.
   */
  async stop(): Promise<void> {
    if (!this.isRunning) return;
    this.isRunning = false;
    await this.manager.stopAll(0);
    this.store.close();
  }

  /** Simulates a daemon restart that restores only the named devices. */
  async restart(...names: readonly string[]): Promise<void> {
    await this.start();
    for (const name of names) await this.restore(name);
  }

  /** Starts a device from its record in the state directory. */
  restore(name: string): Promise<void> {
    return restoreDevice(this.manager, name, this.store.find(name));
  }

  async create(name: string, fields: RequestFields): Promise<Device> {
    return (await createAndList(this.manager, toDeviceRequest(name, fields))).device;
  }

  /** Stops the device and deletes its record, like `dmio remove` without `--force`. */
  remove(name: string): Promise<unknown> {
    return runCommand(this.manager, 'remove', { name });
  }

  async getStatus(name: string): Promise<DeviceStatus> {
    const [status] = await this.manager.status(name);
    return status as DeviceStatus;
  }

  /** Waits until all legs of the device are in sync. */
  async waitForSync(name: string): Promise<void> {
    await this.manager.wait(name, {}, new AbortController().signal);
  }
}
