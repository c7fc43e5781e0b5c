/**
 * Builds the I/O side of a device from its spec and its open legs. With the `node` engine, I/O runs in
 * the control thread. With the `uring` engine, I/O runs in a worker thread. Either way, the result is an
 * NBD export and a runner, the RPC interface through which the control thread calls the device.
 */
import type { ServedExport } from '../../../core/export/served-export.ts';
import {
  buildDevice,
  buildTarget,
  type BuildRequest,
  type BuildDefinition,
} from '../../engine/running-device/build-device.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { FromWorkerLeg, WorkerDeviceSpec } from '../../engine/worker/messages.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { LocalRunner, type Runner, type BuildPlan } from '../../engine/running-device/runner.ts';
import type { DeviceContext } from '../context.ts';

interface DeviceRuntime {
  readonly exported: ServedExport;
  readonly runner: Runner;
}

/**
 * Builds a device without starting it, so that errors are reported before anything is changed.
 * @throws ControlError if the device cannot be built from these legs
 */
export function dryRunBuild(next: BuildPlan, { environment }: DeviceContext): void {
  const request = toBuildRequest(next, { onEvent: ignore, onSnapshotEvent: ignore });
  buildTarget(request, environment);
}

function toBuildDefinition({ definition, legs, plan }: BuildPlan): BuildDefinition {
  const { name, readOnly, spec, options, blockBytes } = definition;
  const { isEpochFixed } = legs.writer;
  return { name, spec, readOnly, options, blockBytes, isEpochFixed, plan };
}

type EventHandlers = Pick<BuildRequest, 'onEvent' | 'onSnapshotEvent'>;

const ignore = (): void => undefined;

function forwardEvents(name: string, context: DeviceContext): EventHandlers {
  return {
    onEvent: (event) => context.onEvent(name, event),
    onSnapshotEvent: (message) => {
      if (message.kind === 'space-request') context.onSpaceRequest(name);
      else context.publish(name, message);
    },
  };
}

/** An export in this thread reads its properties from the device, so a change needs no action. */
function toBuildRequest(next: BuildPlan, handlers: EventHandlers): BuildRequest {
  return { ...toBuildDefinition(next), legs: next.legs, ...handlers, onExportChange: ignore };
}

/**
 * Builds a device that performs I/O in the control thread. A mirror runs only after the caller
 * calls `Runner.start`.
 * @throws ControlError if the device cannot be built
 */
export function startLocalRuntime(options: BuildPlan, context: DeviceContext): DeviceRuntime {
  const { environment } = context;
  const handlers = forwardEvents(options.definition.name, context);
  const parts = buildDevice(toBuildRequest(options, handlers), environment);
  const runner = new LocalRunner(parts, (current, next) =>
    buildDevice(toBuildRequest(next, handlers), environment, current),
  );
  return { exported: parts.exported, runner };
}

/**
 * Builds a device in a worker thread, and hands the connections of remote legs over to that thread.
 * Sets `legs.handOver`, so that legs added later can be handed over too. A mirror runs only after
 * the caller calls `Runner.start`.
 * @throws ControlError if the device cannot be built
 */
export async function startWorkerRuntime(
  options: BuildPlan,
  context: DeviceContext,
): Promise<DeviceRuntime> {
  const { WorkerRunner, createLinkHandoff } = await import('../../engine/worker/runner.ts');
  const { WorkerExport } = await import('../../engine/worker/export.ts');
  const { name } = options.definition;
  let { legs } = options;
  const adoptLegs = (plan: BuildPlan): void => {
    ({ legs } = plan);
    legs.handOver = (leg) => leg.handOffTo(createLinkHandoff(leg.spec.id, runner));
    for (const leg of listRemoteLegs(legs)) legs.handOver(leg);
  };
  const runner = await WorkerRunner.start({
    spec: toWorkerSpec(options),
    toWorkerSpec,
    onReplaced: adoptLegs,
    log: context.environment.log,
    ...forwardEvents(name, context),
    onLegMessage: (message) => onWorkerLegMessage(legs, message),
    onClosed: (id, reason, byRequest) => workerExport.onClientClosed(id, reason, byRequest),
    onErrorReply: (id) => workerExport.onErrorReply(id),
    onDeath: (reason) => {
      workerExport.onWorkerDied();
      for (const leg of listRemoteLegs(legs)) leg.onWorkerDied();
      context.onWorkerDeath(name, reason);
    },
  });
  adoptLegs(options);
  const workerExport = new WorkerExport(name, runner);
  return { exported: workerExport, runner };
}

function toWorkerSpec(next: BuildPlan): WorkerDeviceSpec {
  const { legs } = next;
  return {
    definition: toBuildDefinition(next),
    legs: [...legs.devices.keys()].map((path) => legs.getHandle(path)),
    stateFile: legs.stateFileHandle,
    missing: [...legs.missing],
  };
}

function listRemoteLegs({ devices }: OpenLegs): readonly RemoteLeg[] {
  return [...devices.values()].filter((device) => device instanceof RemoteLeg);
}

/**
 * Handles a worker's request to open a connection to a remote leg, or to fence a lost connection so
 * that the writes sent on it can no longer take effect. A request for a leg that has been closed is
 * ignored.
 */
function onWorkerLegMessage(legs: OpenLegs, message: FromWorkerLeg): void {
  const leg = listRemoteLegs(legs).find(({ spec }) => spec.id === message.id);
  // Ignore the request if the leg has been closed in the meantime, because its connections were
  // closed with it.
  if (leg === undefined) return;
  if (message.kind === 'leg-connect') leg.connectForWorker(message.slot);
  else leg.fenceWorkerLink(message.slot, message.end);
}
