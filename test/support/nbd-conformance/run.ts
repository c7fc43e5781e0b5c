// Runs the NBD conformance checks against a server and formats the results.

import type { ProtocolCheck } from './check.ts';
import {
  ProtocolViolation,
  closeAllClients,
  NotSupported,
  parseUri,
  type Endpoint,
} from './client.ts';
import { EXTENDED_CHECKS } from './extended-checks.ts';
import { HANDSHAKE_CHECKS } from './handshake-checks.ts';
import { TRANSMISSION_CHECKS } from './transmission-checks.ts';

export const CHECKS: readonly ProtocolCheck[] = [
  ...HANDSHAKE_CHECKS,
  ...EXTENDED_CHECKS,
  ...TRANSMISSION_CHECKS,
];

/**
 * The outcome of one check: `yes` if the server follows the rule, `no` if it violates the rule, and
 * `not offered` if it does not have the feature. `reason` names the violation or the missing
 * feature.
 */
export interface CheckResult {
  readonly check: ProtocolCheck;
  readonly result: 'yes' | 'no' | 'not offered';
  readonly reason: string;
}

/** Runs all checks sequentially against one server. Each check opens its own connections. */
export async function runChecks(uri: string): Promise<readonly CheckResult[]> {
  const endpoint = parseUri(uri);
  const results: CheckResult[] = [];
  for (const check of CHECKS) results.push(await runCheck(check, endpoint));
  return results;
}

/**
 * Runs one check and closes its connections. Unexpected errors, such as a failure to connect,
 * propagate.
 */
export async function runCheck(check: ProtocolCheck, endpoint: Endpoint): Promise<CheckResult> {
  try {
    await check.run(endpoint);
    return { check, result: 'yes', reason: '' };
  } catch (error) {
    const reason = error instanceof Error ? error.message : '';
    if (error instanceof NotSupported) return { check, result: 'not offered', reason };
    if (error instanceof ProtocolViolation) return { check, result: 'no', reason };
    throw error;
  } finally {
    closeAllClients();
  }
}

/**
 * Returns a Markdown table with one row per check, one column per server, and a final row of
 * totals.
 */
export function formatResultTable(columns: ReadonlyMap<string, readonly CheckResult[]>): string {
  const servers = [...columns.keys()];
  const lines = [
    `| section of proto.md | level | the server | ${servers.join(' | ')} |`,
    `|---|---|---|${'---|'.repeat(servers.length)}`,
  ];
  for (const [i, { level, section, text }] of CHECKS.entries()) {
    const cells = servers.map((server) => formatCell(columns.get(server)?.[i]));
    lines.push(`| ${section} | ${level} | ${text} | ${cells.join(' | ')} |`);
  }
  const counts = servers.map((server) => {
    const all = columns.get(server) ?? [];
    return `${all.filter(({ result }) => result === 'yes').length} of ${all.filter(({ result }) => result !== 'not offered').length}`;
  });
  lines.push(`| | | passed, of the applicable checks | ${counts.join(' | ')} |`);
  return lines.join('\n');
}

function formatCell(outcome: CheckResult | undefined): string {
  if (outcome === undefined) return '';
  return outcome.result === 'no' ? `NO: ${outcome.reason}` : outcome.result === 'yes' ? 'yes' : '-';
}
