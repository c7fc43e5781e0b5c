/** Brings a device to life where its engine lives: in this thread, or in one of its own. */
import type { Table } from '../../../core/dm/table.ts';
import type { TargetEnvironment } from '../../../core/dm/target.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { normalizeMirrorPolicy, type DeviceDefinition } from '../../state/device-record.ts';
import {
  buildDevice,
  buildDeviceTable,
  swapTable,
  type BuildRequest,
  type TableDefinition,
} from '../../runtime/build-device.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import type { FromWorkerLeg, WorkerTable } from '../../worker/messages.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { LocalRunner, type Runner, type SwapPlan } from '../../runtime/runner.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceContext } from '../context.ts';
import type { DataThread } from '../../legs/stack.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';

export interface RuntimeOptions {
  readonly definition: DeviceDefinition;
  readonly legs: OpenLegs;
  /** How its mirror starts; null: it has none. */
  readonly plan: MirrorPlan | null;
  /** The bytes of its `disk` log; null: none, or it is begun anew. */
  readonly log: Uint8Array | null;
  /** The thread it has to live in; null: that of the devices it stands on, or any. */
  readonly thread: DataThread | null;
}

export interface DeviceRuntime {
  readonly exported: ServedExport;
  readonly runner: Runner;
  /** Clients may come: a mirror records who is in sync, and begins to heal. */
  start(): void;
}

/**
 * Puts a table together once and throws it away: what can be wrong with it is told now.
 * @throws ControlError
 */
export function dryRunTable(
  definition: DeviceDefinition,
  legs: OpenLegs,
  plan: MirrorPlan | null,
  environment: TargetEnvironment,
): Table {
  const next = { definition, legs, plan, log: null, eventNr: 0 };
  return buildDeviceTable(
    toBuildRequest(next, () => undefined),
    environment,
  ).table;
}

/** Returns the definition from which either engine builds a table. */
function defineTable({ definition, plan, log, eventNr }: SwapPlan): TableDefinition {
  const { name, readOnly, table } = definition;
  return {
    name,
    table: table.join('\n'),
    readOnly,
    rules: normalizeMirrorPolicy(definition),
    plan,
    log,
    eventNr,
  };
}

function toBuildRequest(next: SwapPlan, onEvent: (event: MirrorEvent) => void): BuildRequest {
  const { legs } = next;
  return { ...defineTable(next), legs, stateFile: legs.stateFile, onEvent };
}

/** @throws ControlError */
export function startLocalRuntime(
  options: RuntimeOptions,
  { environment, onEvent }: DeviceContext,
): DeviceRuntime {
  const { name } = options.definition;
  const forwardEvent = (event: MirrorEvent): void => onEvent(name, event);
  const parts = buildDevice(toBuildRequest({ ...options, eventNr: 0 }, forwardEvent), environment);
  const runner = new LocalRunner(parts, (next) => {
    swapTable(parts, toBuildRequest(next, forwardEvent), environment);
  });
  return { exported: parts.exported, runner, start: () => parts.mirror?.start() };
}

/** @throws ControlError */
export async function startWorkerRuntime(
  options: RuntimeOptions,
  context: DeviceContext,
): Promise<DeviceRuntime> {
  const { WorkerRunner } = await import('../../worker/runner.ts');
  const { WorkerExport } = await import('../../worker/export.ts');
  const { createLinkHandoff } = await import('../../worker/link-handoff.ts');
  const { definition, legs } = options;
  const { name } = definition;
  const lower = [...legs.stacked.values()].map(({ lowerInfo }) => lowerInfo.placement?.thread);
  const runner = await WorkerRunner.start({
    thread: options.thread ?? lower[0] ?? null,
    spec: toWorkerTable({ ...options, eventNr: 0 }),
    toWorkerTable,
    log: context.environment.log,
    onEvent: (event) => context.onEvent(name, event),
    onLegMessage: (message) => onWorkerLegMessage(legs, message),
    onClosed: (id, reason) => workerExport.onClientClosed(id, reason),
    onDeath: (reason) => {
      workerExport.onWorkerDied();
      context.onWorkerDeath(name, reason);
    },
  });
  legs.handOver = (leg) => leg.handOffTo(createLinkHandoff(leg.spec.id, runner));
  for (const leg of listRemoteLegs(legs)) legs.handOver(leg);
  const workerExport = new WorkerExport(name, runner);
  return { exported: workerExport, runner, start: () => runner.go() };
}

/** A table and its open legs, for the other thread. */
function toWorkerTable(next: SwapPlan): WorkerTable {
  const { legs } = next;
  return {
    definition: defineTable(next),
    legs: [...legs.devices.keys()].map((path) => legs.getHandle(path)),
    lower: [...legs.stacked.values()].map(({ handle }) => handle),
    stateFile: legs.stateFileHandle,
    missing: [...legs.missing],
  };
}

function listRemoteLegs({ devices }: OpenLegs): readonly RemoteLeg[] {
  return [...devices.values()].filter((device) => device instanceof RemoteLeg);
}

/** What the device's thread has to say about the connections of a leg. */
function onWorkerLegMessage(legs: OpenLegs, message: FromWorkerLeg): void {
  const leg = listRemoteLegs(legs).find(({ spec }) => spec.id === message.id);
  // Closed meanwhile: its connections are closed with it.
  if (leg === undefined) return;
  if (message.kind === 'leg-connect') leg.connectForWorker(message.slot);
  else leg.fenceWorkerLink(message.slot, message.end);
}
