/**
 * Decides when the end of a certificate or revocation list is a condition of a device. TLS checks the
 * dates only in a handshake, so nothing else would show a problem before the next restart or reconnect.
 */
import { advise } from './device-text.ts';
import type { Condition } from './status.ts';

/** The period in which a certificate or revocation list is valid, in milliseconds since the Unix epoch. */
export interface Validity {
  /** For example: the certificate "CN=store" in server-cert.pem. */
  readonly description: string;
  readonly fromMs: number;
  readonly untilMs: number;
}

const MAX_NOTICE_MS = 30 * 86_400_000;
/** Automatic renewal usually happens with a third of the period left, and must not cause a warning. */
const MAX_NOTICE_SHARE = 1 / 4;

/**
 * Returns a condition for the first of `validities` to end, among those that end soon or have ended.
 * `user` is the leg whose connections depend on them, or the host whose clients do.
 */
export function checkValidities(
  validities: readonly Validity[],
  user: { readonly leg: string } | { readonly host: string },
  nowMs: number,
): Condition[] {
  const [first] = validities
    .filter(
      ({ fromMs, untilMs }) =>
        untilMs - nowMs < Math.min(MAX_NOTICE_MS, (untilMs - fromMs) * MAX_NOTICE_SHARE),
    )
    .toSorted((a, b) => a.untilMs - b.untilMs);
  if (first === undefined) return [];
  const hasExpired = nowMs > first.untilMs;
  const date = new Date(first.untilMs).toISOString().replace(/\.\d+/, '');
  const event = `${first.description} ${hasExpired ? 'expired' : 'expires'} on ${date}`;
  const cannot = hasExpired ? 'cannot' : 'will then be unable to';
  const common = {
    code: hasExpired ? 'certificate-expired' : 'certificate-expiring',
    health: 'ATTENTION',
    severity: hasExpired ? 'critical' : 'warning',
  } as const;
  if ('leg' in user) {
    const message = `${event}. Leg ${user.leg} ${cannot} reconnect, for example after a restart. Renew it, and if it is the server's, make the server load the new one`;
    return [{ ...common, leg: user.leg, ...advise(message) }];
  }
  const message = `${event}. TLS clients that depend on it ${cannot} connect to ${user.host}`;
  const advice = advise(message, 'Renew it. Then', 'systemctl reload dmiod');
  return [{ ...common, leg: null, peer: user.host, ...advice }];
}
