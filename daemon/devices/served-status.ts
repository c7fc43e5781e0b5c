// Shows the whole volume on a forwarding host, by asking the serving host for its status.
import { sortWorstFirst } from '../../core/control/conditions.ts';
import { toConditions, type Problem } from '../../core/control/problems.ts';
import type { Condition, DeviceStatus } from '../../core/control/status.ts';
import { describeError } from '../host/os/system-error.ts';
import type { Forwarding } from './forwarding.ts';
import { describeSilentServer, findSilence } from './peers/facts.ts';
import { ask, NoAnswerError } from './peers/messages.ts';
import type { ServedStatus } from './peers/status.ts';

/**
 * Adds the state of the mirror on the serving host to `local`. The name, the role, the clients and the
 * conditions of this host stay as they are, so the other host can misreport nothing but its volume.
 * Never rejects, and never reports a volume as healthy without a valid answer.
 */
export async function fetchServedStatus(
  local: DeviceStatus,
  forwarding: Forwarding,
  cells: number,
): Promise<DeviceStatus> {
  const { host, name } = forwarding.target;
  // If clients wait for a host that answers, the status of that host probably says why.
  const isWaiting = local.cause?.code === 'no-serving-host';
  if (isWaiting ? (await findSilence(host, name)) !== null : local.state !== 'in-sync')
    return local;
  const problems: Problem[] = [];
  if (forwarding.hasOtherAccessRules) problems.push({ code: 'access-rules-differ', host });
  if (forwarding.isRevoked) problems.push({ code: 'writers-revoked' });
  const own = [...local.conditions, ...toConditions(name, problems)];
  const served = await ask({ host, name }, { action: 'status', cells }).then(
    ({ status }) => checkServed(status, local.uuid) ?? status,
    (error: unknown) => (error instanceof NoAnswerError ? error : describeError(error)),
  );
  if (typeof served === 'string' || served instanceof NoAnswerError) {
    if (isWaiting) return local;
    const problem = await explainUnknownHealth(forwarding, served);
    return { ...local, conditions: [...own, ...toConditions(name, [problem])] };
  }
  const theirs = toRelayedConditions(served.conditions, host, own);
  // This host keeps a copy of the serving host's incidents, which would appear twice or too long.
  const ours = own.filter(({ remedy }) => remedy !== 'acknowledge');
  const hasFailed = served.state === 'failed';
  const { reason, cause } = local.cause === null || hasFailed ? served : local;
  return {
    ...local,
    conditions: sortWorstFirst([...theirs, ...ours]),
    reason,
    cause,
    sizeBytes: served.sizeBytes,
    readOnly: served.readOnly,
    metadata: served.metadata,
    state: isWaiting && !hasFailed ? local.state : served.state,
    onPeerLoss: served.onPeerLoss,
    options: served.options,
    waitsFor: served.waitsFor,
    legStatesToken: served.legStatesToken,
    epoch: served.epoch,
    eventNr: served.eventNr,
    regions: served.regions,
    bitmap: served.bitmap,
    resync: served.resync,
    scrub: served.scrub,
    checksumCoverage: served.checksumCoverage,
    badBlocks: served.badBlocks,
    snapshots: served.snapshots,
    transfers: served.transfers,
    regionMap: served.regionMap,
    legs: served.legs,
    ...(served.failedResyncs && { failedResyncs: served.failedResyncs }),
    ...(served.zeroing && { zeroing: served.zeroing }),
    ...(served.grownLegs && { grownLegs: served.grownLegs }),
    ...(served.labelAdvice && { labelAdvice: served.labelAdvice }),
    ...(served.spareBytes !== undefined && { spareBytes: served.spareBytes }),
  };
}

/** Returns the conditions of the serving `host` as this host shows them beside its `own`. */
function toRelayedConditions(
  conditions: readonly Condition[],
  host: string,
  own: readonly Condition[],
): Condition[] {
  // A witness that neither host can reach is one problem.
  const hasWitnessProblem = own.some(({ code }) => code === 'witness');
  return conditions
    .filter(({ code }) => code !== 'witness' || !hasWitnessProblem)
    .map((condition) => ({
      ...condition,
      action: condition.command === null ? null : `${condition.action ?? 'Then'}, on host ${host}`,
    }));
}

async function explainUnknownHealth(
  { target: { host, name }, record }: Forwarding,
  failure: string | NoAnswerError,
): Promise<Problem> {
  if (typeof failure === 'string') return { code: 'health-unknown', host, detail: failure };
  const detail = failure.message;
  const silence = await describeSilentServer(name, host, detail, record.legs);
  return { code: 'health-unknown', host, detail, silence };
}

/** Returns why an answer does not tell the health of the mirror with this UUID, or undefined if it does. */
function checkServed(served: ServedStatus, uuid: string | null): string | undefined {
  if (served.uuid !== uuid || served.forward !== undefined) return 'it is moving';
  if (served.conditions.length > 0) return undefined;
  const isWorking = served.legs.length > 0 && served.state !== 'failed';
  return isWorking ? undefined : 'the serving host reports neither working legs nor a problem';
}
