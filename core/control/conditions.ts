/**
 * Decides what is wrong with a device, in terms of the table in problems.ts. The daemon puts the resulting
 * conditions into each status report. `dmio status`, its `--check`, the alerts, the metrics, systemd's status
 * line and the Cockpit page only present that list, so they cannot disagree. A device is healthy if the list is empty.
 */
import { NEARLY_FULL } from '../base/snapshots.ts';
import { withoutBlockedCommand } from './blockers.ts';
import { findStoreBlocker } from './device-text.ts';
import { sumKeptBytes } from './snapshots.ts';
import { findPeerHost, isLegUri, isPeerLeg } from './leg-name.ts';
import { describeSilence, NO_PEER_FACTS, type PeerFacts } from './peer-text.ts';
import { classifyCause, toConditions, type Problem } from './problems.ts';
import { getHealthyLegs, listUnscrubbedLegs } from './redundancy.ts';
import type {
  Condition,
  DeviceHistory,
  DeviceReason,
  DeviceStatus,
  ErrorInfo,
  LegStatus,
  ScrubStatus,
} from './status.ts';

/** The exit code of `dmio status --check` for each health, worst first. */
export const HEALTH_EXIT_CODES: Readonly<Record<Condition['health'], number>> = {
  FAILED: 12,
  SUSPENDED: 10,
  DEGRADED: 10,
  STARTING: 11,
  RESYNCING: 11,
  INCONSISTENT: 13,
  CLOSED: 15,
  ATTENTION: 15,
};
const WORST_FIRST = [...Object.keys(HEALTH_EXIT_CODES), 'HEALTHY', 'ONLINE'];

/** Leaves the monthly scrub two weeks to start and finish. */
const MAX_SCRUB_AGE_DAYS = 45;
const DAY_MS = 86_400_000;
const MAX_LISTED_RANGES = 8;

/** What the daemon has just found out about a device, beyond its status. */
export interface Findings {
  readonly peers: PeerFacts;
  /** The files and disks that are out of service, and are not on this host now. */
  readonly absentLegs: readonly string[];
  /** Where the filesystems of the device are mounted. */
  readonly mountPoints: readonly string[];
  /** The problems that other parts of the daemon have found. */
  readonly problems: readonly Problem[];
}

const NO_FINDINGS: Findings = {
  peers: NO_PEER_FACTS,
  absentLegs: [],
  mountPoints: [],
  problems: [],
};

export function sortWorstFirst<T extends { readonly health: string }>(items: readonly T[]): T[] {
  return items.toSorted((a, b) => WORST_FIRST.indexOf(a.health) - WORST_FIRST.indexOf(b.health));
}

/**
 * Returns the conditions of a device, in the order in which to fix them, which begins with the worst health.
 * `nowMs` is the time since the Unix epoch.
 */
export function listConditions(
  device: DeviceStatus,
  history: DeviceHistory,
  nowMs: number,
  given: Partial<Findings> = {},
): Condition[] {
  const findings = { ...NO_FINDINGS, ...given };
  const found = [
    ...checkDevice(device, findings),
    ...findings.problems,
    ...checkJobs(device, history),
  ];
  // The other remedies need a running mirror.
  if (device.state !== 'failed' && device.state !== 'starting' && device.legs.length > 0) {
    found.push(
      ...checkRedundancy(device, history, findings),
      ...checkIntegrity(device, findings),
      ...checkActiveLegs(device),
      ...checkHistory(device, history, nowMs),
      ...checkSnapshots(device),
    );
  }
  return toConditions(device.name, found).map((one) => withoutBlockedCommand(device, one));
}

function* checkDevice(device: DeviceStatus, findings: Findings): Generator<Problem> {
  const { state, cause, legs, forward } = device;
  const { peers } = findings;
  if (state === 'starting') {
    yield { code: 'starting', detail: device.reason ?? 'the legs are being opened' };
    return;
  }
  if (state === 'failed') {
    yield* checkFailedDevice(device, findings);
    return;
  }
  const waitsForHost = cause?.code === 'no-serving-host' || cause?.code === 'awaiting-last-leg';
  if (device.waitsFor.length > 0) yield { code: 'awaiting-fence', device, peers };
  else if (state === 'suspended' && !waitsForHost) yield { code: 'suspended' };
  // `checkIntegrity` reports corruption, which another cause can hide.
  if (cause === null || cause.code === 'unrecoverable-corruption') return;
  const host = cause.code === 'no-serving-host' ? forward?.host : undefined;
  if (host !== undefined && (peers.isServerBack || peers.silentHosts.has(host)))
    yield { code: 'server-silent', host, peers };
  else yield cause.code === 'awaiting-last-leg' ? { ...cause, peers } : classifyCause(cause, legs);
}

/** These causes can accompany a failure, but do not explain it. */
const WARNING_CAUSES: readonly DeviceReason['code'][] = [
  'no-space',
  'state-unwritable',
  'unrecoverable-corruption',
  'no-serving-host',
];

function* checkFailedDevice(device: DeviceStatus, findings: Findings): Generator<Problem> {
  const { cause, legs } = device;
  if (cause === null || WARNING_CAUSES.includes(cause.code)) {
    yield classifyCause({ code: 'all-legs-failed', canAssemble: false }, legs);
    if (cause !== null && cause.code !== 'unrecoverable-corruption') yield classifyCause(cause);
    return;
  }
  const problem = classifyCause(cause, legs);
  const hasPeers = legs.some(({ leg }) => isPeerLeg(leg));
  // A volume that another host has taken over must not be removed, because it becomes a forwarder by itself.
  if (problem.code === 'taken-over') yield { ...problem, hasPeers };
  else if (problem.code !== 'start-failed' || cause.code !== 'start-failed') yield problem;
  else if (hasPeers) yield { ...problem, message: describeWait(problem.message, findings.peers) };
  else if (lacksLegs(cause.error, legs, findings)) yield { ...problem, code: 'start-lacks-legs' };
  else yield problem;
}

function describeWait(error: string, peers: PeerFacts): string {
  const silent = [...peers.silentHosts.keys()];
  if (silent.length === 0) return error;
  const hosts = `host ${silent.join(' and host ')}${describeSilence(silent, peers)}`;
  return `the mirror waits for ${hosts}. The last start failed: ${error}`;
}

/**
 * Returns true if a start has failed for want of a current leg, and a retry would fail in the same way.
 * dmiod notices by itself when a disk or an export returns, but not when a file does.
 */
function lacksLegs(error: ErrorInfo, legs: readonly LegStatus[], findings: Findings): boolean {
  const missing = legs.filter(({ state }) => state === 'missing').map(({ leg }) => leg);
  const isBack = (leg: string): boolean =>
    !isLegUri(leg) && !leg.startsWith('/dev/') && !findings.absentLegs.includes(leg);
  if (missing.some(isBack)) return false;
  const refusal = error.refusal?.code;
  if (refusal === 'only-stale-legs' || refusal === 'rollback') return true;
  return missing.length > 0 && legs.every(({ state }) => state !== 'in-sync');
}

function* checkRedundancy(
  device: DeviceStatus,
  history: DeviceHistory,
  findings: Findings,
): Generator<Problem> {
  const { legs, resync, state } = device;
  const healthy = getHealthyLegs(device);
  const targets = legs.filter((leg) => leg.state === 'resyncing' && !device.readOnly);
  const severity = healthy.length < 2 ? 'critical' : 'warning';
  for (const status of legs) {
    if (healthy.includes(status) || targets.includes(status)) continue;
    const problem = classifyDownLeg(device, status, history, findings);
    // The replacement of a leg stands for that leg, whether the replacement works or has failed. However, only
    // the old leg can have a copy of a bad block.
    const isReplaced = legs.some(({ replaces }) => replaces === status.leg);
    const mayRescue = device.badBlocks.length > 0 && problem.code === 'leg-needs-re-add';
    if (!isReplaced || mayRescue) yield { severity, ...problem, leg: status.leg };
  }
  if (resync?.paused === true) yield { code: 'resync-paused' };
  else if (state === 'resyncing') yield { code: 'resyncing', legs: targets.map(({ leg }) => leg) };
  else if (legs.length === 1) yield { code: 'single-leg' };
}

/** Returns what keeps a leg out of service. */
function classifyDownLeg(
  device: DeviceStatus,
  status: LegStatus,
  { incidents }: DeviceHistory,
  findings: Findings,
): Problem {
  const { leg, state, recovery } = status;
  const { peers } = findings;
  const host = findPeerHost(leg);
  const isAway = host !== null && peers.silentHosts.has(host);
  if (peers.split?.other === host)
    return { code: 'two-servers', device, split: peers.split, severity: 'critical' };
  const split = incidents.find((found) => found.kind === 'split-brain' && found.leg === leg);
  if (split !== undefined) return { code: 'leg-diverged', leg, message: split.message, isAway };
  if (isAway) return { code: 'leg-host-silent', device, status, host, peers };
  // Only in a read-only mirror does a leg that needs a resync count as out of service.
  if (recovery?.code === 'read-only' || state === 'resyncing')
    return { code: 'leg-of-read-only-mirror', status };
  const detail = peers.exports.get(leg);
  if (host !== null && typeof detail === 'string')
    return { code: 'leg-not-provided', status, host, detail };
  if (state === 'in-sync') return { code: 'leg-unreachable', leg };
  // What an earlier attempt has found on a leg says nothing once the leg is gone.
  if (findings.absentLegs.includes(leg)) return { code: 'leg-unusable', status };
  return classifyContent(status) ?? classifyPresentLeg(device, status, detail === null);
}

/** Returns the problem if the content of a leg keeps dmiod from re-adding it. */
function classifyContent(status: LegStatus): Problem | null {
  const { leg, cause } = status;
  const error = getAttempts(status).lastError;
  const refusal = error?.refusal;
  const why = refusal?.code === 're-add-refused' ? refusal.reason : null;
  const otherData = { code: 'leg-has-other-data', disk: leg, link: leg } as const;
  if (error?.code === 'unsupported')
    return { code: 'leg-unsupported', leg, message: error.message };
  if (why === 'modified' || (error === null && cause?.code === 'modified-externally'))
    return { code: 'leg-modified', leg };
  if (why === 'older-copy' || (error === null && cause?.code === 'rolled-back'))
    return { code: 'leg-older-copy', leg };
  if (error === null && cause?.code === 'label-overwritten') return { ...otherData, sign: 'label' };
  if (why === 'blank') return { code: 'leg-blank', leg };
  if (why === 'current-leg') return { code: 'leg-in-other-mirror', leg };
  if (why === 'not-the-leg') return { ...otherData, sign: 'identity' };
  if (why === 'unchecked' || error?.code !== 'would-lose-data') return null;
  const { disk, link } = refusal?.code === 'leg-moved' ? refusal : otherData;
  return { ...otherData, disk, link, sign: 'content' };
}

/** The errors that concern space, permissions, or the way to a leg. Any other suggests broken media. */
const ERRNOS_OF_INTACT_MEDIA = new Set([
  ...['ENOSPC', 'EDQUOT', 'EFBIG', 'EPERM', 'EROFS'],
  ...['ENOTCONN', 'ETIMEDOUT', 'ENXIO', 'ENODEV', 'ESTALE'],
]);

/** The causes that say only that the leg's host was away. */
const ABSENCES = new Set(['unreachable', 'host-stopped', 'unavailable', undefined]);

/**
 * Decides between a re-add and a replacement of a leg that may be there. A re-add is advised only until
 * one has failed, so that the advice cannot repeat itself.
 * @param isProvided true if the leg is on a peer, which has just confirmed that its export works
 */
function classifyPresentLeg(device: DeviceStatus, found: LegStatus, isProvided: boolean): Problem {
  const { leg, state, recovery } = found;
  const cause = found.cause?.code === 'failed-manually' ? found.cause.previous : found.cause;
  const { attempts, lastError } = getAttempts(found);
  const wasHostAway = isPeerLeg(leg) && ABSENCES.has(found.cause?.code);
  const status = wasHostAway ? { ...found, reason: null } : found;
  // `no-leg` means that the export could not be opened, which is obsolete if its host now provides it.
  const obstacle = isProvided && lastError?.code === 'no-leg' ? undefined : lastError?.message;
  const isRetried = recovery?.code === 'retrying' || recovery === null;
  const isOnPeer = isPeerLeg(leg);
  // Most errors indicate broken media. The alert about any other failure is sent before the first automatic
  // attempt, and must already say what to do. Neither applies while the leg may have the only copy of a block.
  const isBroken = cause?.code === 'io-error' && !ERRNOS_OF_INTACT_MEDIA.has(cause.errno);
  const isSuspect = isBroken || (isRetried && !isOnPeer && (state === 'failed' || isLegUri(leg)));
  const hasFailedAgain = isOnPeer
    ? attempts > 0 && !isRetried && !wasHostAway
    : attempts > 0 || lastError !== null;
  if (hasFailedAgain || (isSuspect && device.badBlocks.length === 0))
    return { code: 'leg-unusable', status, obstacle };
  if (isRetried) return { code: 'leg-returning', status, obstacle };
  const isUnconfirmed = recovery.code === 'needs-re-add' && recovery.isUnconfirmed === true;
  return { code: 'leg-needs-re-add', status, obstacle, isUnconfirmed };
}

function getAttempts({ recovery }: LegStatus): { attempts: number; lastError: ErrorInfo | null } {
  return recovery !== null && 'attempts' in recovery ? recovery : { attempts: 0, lastError: null };
}

function* checkIntegrity(device: DeviceStatus, findings: Findings): Generator<Problem> {
  const { cause, scrub, legs, badBlocks, snapshots } = device;
  if (badBlocks.length > 0) {
    const known = cause?.code === 'unrecoverable-corruption' ? cause : null;
    const isFormer = ({ state, replaces }: LegStatus): boolean =>
      state !== 'in-sync' && state !== 'resyncing' && replaces === null;
    const inactiveLegs = known?.inactiveLegs ?? legs.filter(isFormer).map(({ leg }) => leg);
    yield {
      code: known?.hasConflict === true ? 'conflicting-blocks' : 'unrecoverable-corruption',
      ranges: badBlocks.slice(0, MAX_LISTED_RANGES),
      hasMoreRanges: badBlocks.length > MAX_LISTED_RANGES,
      inactiveLegs: inactiveLegs.filter((leg) => !findings.absentLegs.includes(leg)),
      ...(known?.hasConflict === true && { hasConflict: true }),
      mountPoints: findings.mountPoints,
      hasSnapshots: (snapshots?.count ?? 0) > 0,
    };
  } else if (scrub !== null && scrub.mismatchedBytes > 0) yield classifyMismatches(legs, scrub);
  for (const { leg, cause: suspicion } of listUnscrubbedLegs(legs)) {
    const isTouched = suspicion?.code === 'possibly-modified-externally';
    yield { code: 'leg-needs-scrub', leg, isTouched, isScrubbing: scrub?.state === 'running' };
  }
}

/** Prefers a repair by checksums, then one by majority, and then one from a leg that the user chooses. */
function classifyMismatches(legs: readonly LegStatus[], scrub: ScrubStatus): Problem {
  const differ = { code: 'legs-differ', bytes: scrub.mismatchedBytes } as const;
  const left = scrub.mismatches.filter(({ repaired }) => !repaired);
  if (left.some(({ right }) => right !== undefined)) {
    const wrongLeg = legs.find(({ index }) => index === scrub.fromLeg)?.leg;
    return { ...differ, evidence: 'checksums', wrongLeg };
  }
  // A restart keeps only the amount, and blocks without a correct copy have since been overwritten.
  if (left.length === 0 || left.some(({ noCorrectCopy }) => noCorrectCopy))
    return { ...differ, evidence: 'outdated' };
  const inSync = legs.filter(({ state }) => state === 'in-sync');
  if (inSync.length > 2 && scrub.voters.length > 1 && scrub.repair !== 'majority')
    return { ...differ, evidence: 'votes' };
  const copies = inSync.filter(({ index }) => inSync.length > 2 && !scrub.voters.includes(index));
  return { ...differ, code: 'legs-differ-undecidably', copies: copies.map(({ leg }) => leg) };
}

function* checkActiveLegs(device: DeviceStatus): Generator<Problem> {
  const { grownLegs, zeroing } = device;
  for (const status of getHealthyLegs(device)) {
    const code = status.cause?.code;
    if (code === 'slow') yield { ...status, code: 'leg-slow' };
    if (code === 'last-copy-deleted' || code === 'no-space-for-checksums')
      yield { ...status, code: 'leg-at-risk' };
  }
  if (grownLegs !== undefined) yield { code: 'legs-grown', legs: grownLegs };
  if (zeroing?.error !== undefined) yield { code: 'zeroing-failed', errno: zeroing.error };
}

function* checkHistory(
  device: DeviceStatus,
  history: DeviceHistory,
  nowMs: number,
): Generator<Problem> {
  const { legs, scrub, state, role } = device;
  for (const { kind, leg, message } of history.incidents) {
    // `checkRedundancy` has better advice for a leg that is out of service.
    const isDown = legs.some((status) => status.leg === leg && status.state !== 'in-sync');
    if (kind === 'split-brain' || isDown) continue;
    const isOwnCode = kind === 'leg-repaired' || kind === 'incidents-unreadable';
    yield { code: isOwnCode ? kind : 'snapshots-damaged', leg, message };
  }
  const days = Math.floor((nowMs - (scrub?.atMs ?? history.sinceMs)) / DAY_MS);
  const hasLegs =
    state === 'in-sync' || (state === 'degraded' && getHealthyLegs(device).length >= 2);
  const canScrub = role === 'serve' && hasLegs && scrub?.state !== 'running';
  if (canScrub && days >= MAX_SCRUB_AGE_DAYS) yield { code: 'scrub-overdue', days };
}

function* checkSnapshots(device: DeviceStatus): Generator<Problem> {
  if (device.snapshots === null) return;
  const { dropped, count, usedBytes, capacityBytes, storeBytes, limitBytes } = device.snapshots;
  if (dropped.length > 0) yield { code: 'snapshots-dropped', snapshots: dropped };
  if (count === 0) return;
  if (usedBytes < capacityBytes * NEARLY_FULL) {
    const blocker = findStoreBlocker(device);
    if (blocker !== undefined && storeBytes < limitBytes) yield { code: 'store-blocked', blocker };
    return;
  }
  const { kept = [], afterKept = [], isGrowing = false } = device.snapshots;
  // Only the operator knows whether the snapshots or the newer data matter more, so both ways out are shown.
  const isFull = sumKeptBytes(kept) >= capacityBytes && !isGrowing;
  if (isFull) yield { code: 'store-full', kept, afterKept };
  yield { code: 'store-nearly-full', device, isAtLimit: storeBytes >= limitBytes, isFull };
}

function* checkJobs({ transfers }: DeviceStatus, history: DeviceHistory): Generator<Problem> {
  for (const transfer of transfers) {
    if (transfer.overdue) yield { ...transfer, code: 'transfer-overdue' };
    else if (transfer.error !== null) yield { ...transfer, code: 'transfer-failed' };
  }
  for (const job of history.failedSnapshots ?? [])
    yield { ...job, code: 'snapshot-failed', peer: job.label };
}
