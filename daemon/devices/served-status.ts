// Shows the whole volume on a forwarding host, by asking the serving host for its status.
import { sortWorstFirst } from '../../core/control/conditions.ts';
import { advise } from '../../core/control/device-text.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { Advice, Condition, DeviceStatus } from '../../core/control/status.ts';
import { describeError } from '../host/os/system-error.ts';
import type { Forwarding } from './forwarding.ts';
import { ask } from './peer-messages.ts';
import type { ServedStatus } from './peer-status.ts';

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
  if (local.state !== 'in-sync') return local;
  const { host, name } = forwarding.target;
  const own = [...local.conditions];
  if (forwarding.hasOtherAccessRules) {
    const message = `[device.${name}] in dmiod.toml differs between this host and ${host}, so the mirror cannot move. Make the sections identical`;
    own.push(warn('access-rules-differ', advise(message, 'Then', 'systemctl reload dmiod')));
  }
  if (forwarding.isRevoked) {
    const message =
      'this host was declared lost, so it has read-only access until you have stopped the clients that it had then';
    own.push(
      warn('writers-revoked', advise(message, 'To list them', `dmio clients ${shellQuote(name)}`)),
    );
  }
  const served = await ask({ host, name }, { action: 'status', cells }).then(
    ({ status }) => checkServed(status, local.uuid) ?? status,
    describeError,
  );
  if (typeof served === 'string') {
    const message = `the health of the mirror is unknown: ${served}`;
    const advice = advise(message, `On host ${host}`, `dmio status ${shellQuote(name)}`);
    return { ...local, conditions: [...own, warn('health-unknown', advice)] };
  }
  const theirs = served.conditions.map((condition) => ({
    ...condition,
    action: condition.command === null ? null : `${condition.action ?? 'Then'}, on host ${host}`,
  }));
  const { reason, cause } = local.cause === null ? served : local;
  return {
    ...local,
    conditions: sortWorstFirst([...theirs, ...own]),
    reason,
    cause,
    sizeBytes: served.sizeBytes,
    readOnly: served.readOnly,
    metadata: served.metadata,
    state: served.state,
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
    ...(served.zeroing && { zeroing: served.zeroing }),
    ...(served.grownLegs && { grownLegs: served.grownLegs }),
    ...(served.spareBytes !== undefined && { spareBytes: served.spareBytes }),
  };
}

/** Returns why an answer does not tell the health of the mirror with this UUID, or undefined if it does. */
function checkServed(served: ServedStatus, uuid: string | null): string | undefined {
  if (served.uuid !== uuid || served.forward !== undefined) return 'it is moving';
  if (served.conditions.length > 0) return undefined;
  const isWorking = served.legs.length > 0 && served.state !== 'failed';
  return isWorking ? undefined : 'the serving host reports neither working legs nor a problem';
}

function warn(code: Condition['code'], advice: Advice): Condition {
  return { code, health: 'ATTENTION', severity: 'warning', leg: null, ...advice };
}
