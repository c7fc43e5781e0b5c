/** Brings a device to life where its engine lives: in this thread, or in one of its own. */
import type { Table } from '../../../core/dm/table.ts';
import type { TargetEnvironment } from '../../../core/dm/target.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { rulesOf, type DeviceIdentity } from '../../state/device-record.ts';
import {
  assemble,
  assembleTable,
  swapTable,
  type AssemblyRequest,
  type TableDefinition,
} from '../../runtime/build-device.ts';
import { RemoteLeg, type LinkTaker } from '../../remote/leg.ts';
import type { FromWorkerLeg, WorkerTable } from '../../worker/messages.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { LocalRunner, type Runner, type SwapPlan } from '../../runtime/runner.ts';
import type { SetPlan } from '../../runtime/mirror-plan.ts';
import type { BuildContext } from '../context.ts';
import type { DataThread } from '../../legs/stack.ts';
import type { MirrorEvent } from '../../../core/mirror/options.ts';
import { fdOf } from '../../net/socket-handoff.ts';
import { dup } from '../../uring/syscall.ts';
import type { WorkerHost } from '../../worker/runner.ts';

export interface Made {
  readonly identity: DeviceIdentity;
  readonly legs: OpenLegs;
  /** How its mirror starts; null: it has none. */
  readonly plan: SetPlan | null;
  /** The bytes of its `disk` log; null: none, or it is begun anew. */
  readonly log: Uint8Array | null;
  /** The thread it has to live in; null: that of the devices it stands on, or any. */
  readonly thread: DataThread | null;
}

export interface Running {
  readonly exported: ServedExport;
  readonly runner: Runner;
  /** Clients may come: a mirror records who is in sync, and begins to heal. */
  go(): void;
}

/**
 * Puts a table together once and throws it away: what can be wrong with it is told now.
 * @throws ControlError
 */
export function tryTable(
  identity: DeviceIdentity,
  legs: OpenLegs,
  plan: SetPlan | null,
  environment: TargetEnvironment,
): Table {
  const next = { identity, legs, plan, log: null, eventNr: 0 };
  return assembleTable(
    requestOf(next, () => undefined),
    environment,
  ).table;
}

/** Returns the definition from which either engine builds a table. */
function defineTable({ identity, plan, log, eventNr }: SwapPlan): TableDefinition {
  const { name, readOnly, table } = identity;
  return { name, table: table.join('\n'), readOnly, rules: rulesOf(identity), plan, log, eventNr };
}

function requestOf(next: SwapPlan, onEvent: (event: MirrorEvent) => void): AssemblyRequest {
  const { legs } = next;
  return { ...defineTable(next), legs, setFile: legs.setFile, onEvent };
}

/** @throws ControlError */
export function runHere(made: Made, { environment, onEvent }: BuildContext): Running {
  const { name } = made.identity;
  const heard = (event: MirrorEvent): void => onEvent(name, event);
  const parts = assemble(requestOf({ ...made, eventNr: 0 }, heard), environment);
  const runner = new LocalRunner(parts, (next) => {
    swapTable(parts, requestOf(next, heard), environment);
  });
  return { exported: parts.exported, runner, go: () => parts.mirror?.start() };
}

/** @throws ControlError */
export async function runInWorker(made: Made, context: BuildContext): Promise<Running> {
  const { WorkerHost } = await import('../../worker/runner.ts');
  const { WorkerExport } = await import('../../worker/export.ts');
  const { workerTaker } = await import('./start-runtime.ts');
  const { identity, legs } = made;
  const { name } = identity;
  const lower = [...legs.stacked.values()].map(({ below }) => below.place?.thread);
  const host = await WorkerHost.start({
    thread: made.thread ?? lower[0] ?? null,
    start: tableOf({ ...made, eventNr: 0 }),
    tableOf,
    log: context.environment.log,
    onEvent: (event) => context.onEvent(name, event),
    onLeg: (message) => tellLeg(legs, message),
    onClosed: (id, why) => offer.closed(id, why),
    onDeath: (why) => {
      offer.died();
      context.onDeath(name, why);
    },
  });
  legs.handOver = (leg) => leg.handTo(workerTaker(leg.plan.id, host));
  for (const leg of remoteLegs(legs)) legs.handOver(leg);
  const offer = new WorkerExport(name, host);
  return { exported: offer, runner: host, go: () => host.go() };
}

/** A table and its open legs, for the other thread. */
function tableOf(next: SwapPlan): WorkerTable {
  const { legs } = next;
  return {
    definition: defineTable(next),
    legs: [...legs.devices.keys()].map((path) => legs.openLegOf(path)),
    lower: [...legs.stacked.values()].map(({ asLeg }) => asLeg),
    setFile: legs.openSetFile,
    missing: [...legs.missing],
  };
}

function remoteLegs({ devices }: OpenLegs): readonly RemoteLeg[] {
  return [...devices.values()].filter((device) => device instanceof RemoteLeg);
}

/** What the device's thread has to say about the connections of a leg. */
function tellLeg(legs: OpenLegs, message: FromWorkerLeg): void {
  const leg = remoteLegs(legs).find(({ plan }) => plan.id === message.id);
  // Closed meanwhile: its connections are closed with it.
  if (leg === undefined) return;
  if (message.kind === 'leg-connect') leg.connectAway(message.slot);
  else leg.fenceAway(message.slot, message.end);
}

/** How a remote leg's connections reach the thread of its device. */

export function workerTaker(id: number, host: WorkerHost): LinkTaker {
  return {
    take: (slot, socket, facts) => {
      const fd = fdOf(socket.socket);
      if (fd === undefined) return undefined;
      const copy = dup(fd);
      socket.destroy();
      // No descriptors left: the leg connects again, and again.
      if (copy < 0) return undefined;
      const { isStructured, allocationId = null } = facts;
      host.tellLeg({ kind: 'leg-link', id, slot, fd: copy, isStructured, allocationId });
      return copy;
    },
    fenced: (slot) => host.tellLeg({ kind: 'leg-fenced', id, slot }),
    refused: (why, isCut) => host.tellLeg({ kind: 'leg-refused', id, why, isCut }),
    grown: (sectors) => host.tellLeg({ kind: 'leg-grown', id, sectors }),
    renew: () => host.tellLeg({ kind: 'leg-renew', id }),
    closed: () => host.tellLeg({ kind: 'leg-closed', id }),
  };
}
