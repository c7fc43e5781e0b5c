// Shows the whole volume on a forwarding host, by asking the serving host for its status.
import { sortWorstFirst } from '../../core/control/conditions.ts';
import { advise } from '../../core/control/device-text.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { Advice, Condition, DeviceStatus } from '../../core/control/status.ts';
import { describeError } from '../host/os/system-error.ts';
import type { Forwarding } from './forwarding.ts';
import { ask } from './peer-messages.ts';

/**
 * Returns the status of the serving host, with the role, the clients and the conditions of this host.
 * Never rejects, and never reports a volume as healthy without an answer.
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
  const served = await ask({ host, name }, { action: 'status', cells }).then(
    ({ status }) => (status.uuid === local.uuid && !status.forward ? status : 'it is moving'),
    describeError,
  );
  if (typeof served === 'string') {
    const message = `the health of the mirror is unknown: ${served}`;
    const advice = advise(message, `On host ${host}`, `dmio status ${shellQuote(name)}`);
    return { ...local, conditions: [...own, warn('health-unknown', advice)] };
  }
  const theirs = served.conditions.map(({ remedy: _, ...condition }) => ({
    ...condition,
    action: condition.action && `${condition.action}, on host ${host}`,
  }));
  const { expectedClients: _, ...volume } = served;
  const { target, uri, connections } = local;
  const conditions = sortWorstFirst([...theirs, ...own]);
  return { ...local, ...volume, target, uri, connections, role: 'forward', conditions };
}

function warn(code: Condition['code'], advice: Advice): Condition {
  return { code, health: 'ATTENTION', severity: 'warning', leg: null, ...advice };
}
