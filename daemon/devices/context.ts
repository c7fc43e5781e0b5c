/*
 * Defines the daemon-wide services and callbacks that the device manager (manager.ts) passes to the
 * code that creates, starts and reconfigures block devices.
 */

import type { EventData } from '../../core/control/events.ts';
import type { LegStatus } from '../../core/control/status.ts';
import type { TargetEnvironment } from '../../core/target/target.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { EngineName } from '../engine/uring/select-engine.ts';
import type { StateStore } from '../state/store.ts';
import type { ReAddPolicy } from './membership/auto-re-add.ts';
import type { AccessRules } from '../nbd/server/access.ts';
import type { ServingState } from './peers/messages.ts';

export interface ForwardingHost {
  /** Returns the `[device.NAME]` section of this host. */
  getAccessRules(name: string): AccessRules | undefined;
  /** Stores the serving host's logs of transfers and incidents. */
  adoptLogs(name: string, state: ServingState): Promise<void>;
  /** Returns true if a client has the device open, or is about to open it. */
  hasClients(name: string): boolean;
  /** Returns true if the device has a connected or expected writer, or is attached for writing. */
  hasWriters(name: string): boolean;
  /** Called when another host serves the mirror, and therefore has the list of writers. */
  onServerFound(name: string): void;
  /** Begins to take the granted mirror, unless the device is busy. Returns why clients wait meanwhile. */
  startTake(name: string, epoch: number): string;
  onResized(name: string): void;
}

/** What a device needs to know about the daemon's other devices and about its own clients. */
interface DaemonView {
  /** Returns the number of connected and expected writers, including an attachment and a remote mirror. */
  countWriters(name: string): number;
  checkMirrorUnclaimed(mirrorUuid: string, name: string): void;
  /** Returns true if a mirror owns the device's export, which it uses as a leg. */
  isReserved(name: string): boolean;
}

export interface DeviceContext {
  readonly getForwardingHost: () => ForwardingHost;
  readonly daemon: DaemonView;
  /** The services that targets need, such as the event loop and the logger. */
  readonly environment: TargetEnvironment;
  readonly exports: ExportTable;
  readonly store: StateStore;
  readonly engine: EngineName;
  readonly reAddPolicy: ReAddPolicy;
  readonly onEvent: (device: string, event: MirrorEvent) => void;
  /** Called for each leg that was already failed, missing or stale when the device started. */
  readonly onLegInactive: (device: string, leg: LegStatus) => void;
  /** Restarts a running mirror whose disks were all disconnected, now that one has returned. */
  readonly onDisksReturned: (device: string) => Promise<void>;
  readonly publish: (device: string, event: EventData) => void;
  /** Called when the snapshot store of a device is nearly full, and may grow. */
  readonly onSpaceRequest: (device: string) => void;
  readonly onWorkerDeath: (device: string, reason: string) => void;
}
