/** What devices are made with, and whom they tell what happens to them. */
import type { LegStatus } from '../../core/control/status.ts';
import type { TargetEnvironment } from '../../core/dm/target.ts';
import type { ExportTable } from '../../core/export/export-table.ts';
import type { MirrorEvent } from '../../core/mirror/options.ts';
import type { EngineName } from '../uring/select-engine.ts';
import type { StateStore } from '../state/store.ts';
import type { ReAddPolicy } from './manage/auto-re-add.ts';
import type { DeviceStack } from '../legs/stack.ts';

export interface DeviceContext {
  readonly stack: DeviceStack;
  readonly environment: TargetEnvironment;
  readonly exports: ExportTable;
  /** Null: a private daemon, nothing is remembered. */
  readonly store: StateStore | null;
  readonly engine: EngineName;
  /** How legs that are out come back. */
  readonly reAddPolicy: ReAddPolicy;
  readonly onEvent: (device: string, event: MirrorEvent) => void;
  /** It was out when the device started. */
  readonly onLegInactive: (device: string, leg: LegStatus) => void;
  /** The thread of a device has ended although nobody asked it to. */
  readonly onWorkerDeath: (device: string, reason: string) => void;
}
