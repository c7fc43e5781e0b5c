/**
 * Formats the summary that `dmio status` begins with: the health of each device, and the next
 * command to run. Alerts and the Cockpit web page use the same sentences.
 *
 * Most devices are RAID 1 mirrors, and a leg is one copy of a mirror's data. `classifyHealth`
 * (core/control/redundancy.ts) reduces a device's status to one word, such as HEALTHY or DEGRADED.
 */
import {
  classifyHealth,
  describeHealthyDevices,
  needsAttention,
  getHealthyLegs,
  type Health,
} from '../../core/control/redundancy.ts';
import { NATIVE_LOG_HINT } from '../../core/control/device-text.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import type { DeviceStatus, LegStatus } from '../../core/control/status.ts';
import { formatPeerLossMessage } from '../../core/control/on-peer-loss.ts';
import { formatAdvice, type Advice, type Color, type Line } from './text.ts';
import { describeCorruption, formatLostDataAdvice } from './scrub-resync.ts';

const HEALTH_COLORS: Readonly<Record<Health, Color>> = {
  HEALTHY: 'green',
  ONLINE: 'green',
  RESYNCING: 'yellow',
  DEGRADED: 'yellow',
  SUSPENDED: 'yellow',
  CLOSED: 'yellow',
  STARTING: 'yellow',
  INCONSISTENT: 'red',
  FAILED: 'red',
};

/**
 * Returns the health summary of each device that `selectSummarizedDevices` selects, one per line. If
 * there are several devices and none needs attention, returns a single line that says so. Returns
 * no lines if there are no devices.
 */
export function formatHealthLines(devices: readonly DeviceStatus[]): Line[] {
  const summarized = selectSummarizedDevices(devices);
  if (summarized.length === 0 && devices.length > 0) {
    const text = `All devices are HEALTHY: ${describeHealthyDevices(devices)}.`;
    return [markHealth(text, 'All devices are '.length, 'HEALTHY')];
  }
  return summarized.map((device) =>
    markHealth(formatHealth(device), `${device.name} is `.length, classifyHealth(device)),
  );
}

function selectSummarizedDevices(devices: readonly DeviceStatus[]): readonly DeviceStatus[] {
  return devices.length === 1 ? devices : devices.filter(needsAttention);
}

function markHealth(text: string, start: number, health: Health): Line {
  return { text, start, end: start + health.length, color: HEALTH_COLORS[health] };
}

/**
 * Returns a summary such as "data is DEGRADED: /srv/a.img is the only in-sync leg.", followed by
 * the next step if action is needed. A command at the end has no period, so that the command can be
 * pasted.
 */
export function formatHealth(device: DeviceStatus): string {
  return formatAdvice(describeHealth(device));
}

/** Returns the sentences of `formatHealth`. */
export function describeHealth(device: DeviceStatus): Advice {
  const { name, legs, reason, scrub } = device;
  const health = classifyHealth(device);
  if (health === 'SUSPENDED' && device.waitsFor.length > 0) return [formatPeerLossMessage(device)];
  const head = `${name} is ${health}:`;
  const lostData = health === 'INCONSISTENT' ? null : formatLostDataAdvice(name, scrub, legs);
  const problem = reason ?? lostData;
  const warning = problem === null ? '' : ` Warning: ${problem}`;
  switch (health) {
    case 'FAILED':
      return [`${head} ${reason ?? 'writes fail on every leg'}`];
    case 'CLOSED':
      return [`${head} ${reason ?? ''}`];
    case 'STARTING':
      return [
        `${head} ${reason ?? 'its legs are being opened'}, and clients wait.`,
        {
          text: `To wait for the start, run: dmio wait ${shellQuote(name)} --started`,
          remedy: { kind: 'wait' },
        },
      ];
    case 'SUSPENDED':
      if (device.forward !== undefined) return [`${head} ${reason ?? ''}`];
      return [
        `${head} client requests are queued.`,
        { text: `To resume I/O, run: dmio resume ${shellQuote(name)}`, remedy: { kind: 'resume' } },
      ];
    case 'ONLINE':
      if (device.forward !== undefined) {
        const { host, uri } = device.forward;
        return [`${head} it forwards its clients to host ${host} (${uri}).${warning}`];
      }
      return [`${head} it is not a mirror, so it has no redundancy.${warning}`];
    case 'HEALTHY':
      return [`${head} ${describeRedundancy(device)}.${warning}`];
    case 'INCONSISTENT': {
      const corruption = describeCorruption(name, scrub, legs);
      if (corruption === null) return [`${head} ${reason ?? 'some blocks are bad on every leg'}`];
      const advice = [head, ...corruption];
      // The advice already names the bad blocks that the scrub has found.
      const isRepeated =
        device.cause?.code === 'unrecoverable-corruption' &&
        formatLostDataAdvice(name, scrub, legs) !== null;
      return warning === '' || isRepeated ? advice : [`${formatAdvice(advice)}.${warning}`];
    }
    case 'RESYNCING':
    case 'DEGRADED':
      return [
        `${head} ${describeRedundancy(device)}.${warning && `${warning}.`}`,
        ...describeNextStep(device),
      ];
  }
}

function describeRedundancy(device: DeviceStatus): string {
  const { legs, state } = device;
  const inSync = getHealthyLegs(device);
  const [first] = inSync;
  if (first === undefined)
    return 'no leg is both fully in sync and reachable, so a leg failure could lose data';
  if (inSync.length === 1) return `${first.leg} is the only in-sync leg`;
  if (inSync.length < legs.length) return `${inSync.length} of ${legs.length} legs are in sync`;
  if (state === 'resyncing') return 'regions that may differ between the legs are being resynced';
  return `all ${legs.length} legs are in sync`;
}

/**
 * Returns advice for a degraded or resyncing mirror. The first case that applies supplies the
 * advice:
 * 1. A leg is failed, missing, stale or unreachable: how to recover the first such leg. A leg that
 *    is already being replaced does not count.
 * 2. The resync is paused: how to resume it.
 * 3. A resync is running: how to wait for it.
 * 4. Otherwise, the mirror has too few legs: how to add one.
 */
function describeNextStep(device: DeviceStatus): Advice {
  const { legs, resync, state } = device;
  const name = shellQuote(device.name);
  const inSync = getHealthyLegs(device);
  // A leg that is being replaced does not count as unhealthy, because the user need not act on it.
  const replaced = legs.map(({ replaces }) => replaces);
  const unhealthy = legs.filter((leg) => !inSync.includes(leg) && !replaced.includes(leg.leg));
  const lost = unhealthy.find((leg) => leg.state !== 'resyncing');
  if (lost?.recovery?.code === 'needs-native-log') {
    return [`A mirror with the core log cannot re-add ${lost.leg}. ${NATIVE_LOG_HINT}`];
  }
  if (lost !== undefined) return describeRemedy(name, lost);
  if (resync?.paused === true) {
    const text = `To resume it, run: dmio resync ${name}`;
    return ['The resync is paused.', { text, remedy: { kind: 'resume-resync' } }];
  }
  const [target] = unhealthy;
  if (target === undefined && state !== 'resyncing')
    return [{ text: `To add a leg, run: dmio leg add ${name} LEG`, remedy: { kind: 'add-leg' } }];
  const text = `To wait for the resync to finish, run: dmio wait ${name} --in-sync`;
  const wait = { text, remedy: { kind: 'wait' } } as const;
  return target === undefined ? [wait] : [`${target.leg} is being resynced.`, wait];
}

function describeRemedy(name: string, { leg, state, cause, recovery }: LegStatus): Advice {
  if (state === 'in-sync') return [`${leg} is unreachable. Check its server and the network.`];
  if (recovery?.code === 'read-only')
    return [`To re-add ${leg}, first remove the device and start it without the read-only option.`];
  const reAdd = `dmio leg re-add ${name} ${shellQuote(leg)}`;
  const replace = `dmio leg replace ${name} ${shellQuote(leg)} NEW`;
  const orReplace = {
    text: `To replace it, run: ${replace}`,
    remedy: { kind: 'replace', leg },
  } as const;
  if (recovery?.code === 'needs-path') {
    return [
      `The path of one leg is unknown. To re-add it, run: dmio leg re-add ${name} PATH.`,
      orReplace,
    ];
  }
  if (recovery?.code === 'needs-confirmation') {
    return [
      { text: `If ${leg} belongs to this mirror, run: ${reAdd}.`, remedy: { kind: 're-add', leg } },
      orReplace,
    ];
  }
  const refusal = recovery && 'lastError' in recovery ? recovery.lastError?.refusal : undefined;
  const reason = refusal?.code === 're-add-refused' ? refusal.reason : null;
  if (reason === 'blank') {
    const text = `To use it, run: dmio leg replace ${name} ${shellQuote(leg)} ${shellQuote(leg)}`;
    return [`${leg} is blank.`, { text, remedy: { kind: 're-add', leg } }];
  }
  // If the leg failed with EIO, do not suggest re-adding it, because EIO indicates broken media
  // rather than a lost connection.
  if (cause?.code === 'io-error' && cause.errno === 'EIO')
    return [`${leg} has I/O errors.`, orReplace];
  if (recovery?.code !== 'retrying' && recovery?.code !== 'gave-up') {
    return [
      { text: `To re-add ${leg}, run: ${reAdd}.`, remedy: { kind: 're-add', leg } },
      orReplace,
    ];
  }
  if (reason === 'unchecked') {
    const text = `${leg} cannot be checked for other data. To try again, run: ${reAdd}.`;
    return [{ text, remedy: { kind: 're-add', leg } }, orReplace];
  }
  if (reason === 'not-the-leg')
    return [
      `${leg} may be another file or disk. To overwrite it, run: ${reAdd} --force.`,
      orReplace,
    ];
  if (recovery.lastError?.code === 'would-lose-data') {
    const { disk, link } = refusal?.code === 'leg-moved' ? refusal : { disk: leg, link: leg };
    const overwrite = `dmio leg re-add ${name} ${shellQuote(link)} --force`;
    const check = 'Check that the mirror has the data that you expect';
    // After a crash, the mirror can start from a reused disk, so the other data may be the real data.
    const restart = `dmio remove ${name} && dmio assemble --force ${shellQuote(disk)}`;
    return [
      `${disk} contains other data. ${check}. If that data is on the leg instead, run: ${restart}.`,
      `To overwrite the leg, run: ${overwrite}`,
    ];
  }
  if (recovery.code === 'gave-up') return [`${leg} could not be re-added.`, orReplace];
  if (cause?.code === 'disk-removed')
    return [`Reconnect ${leg}, and dmiod re-adds it automatically.`, orReplace];
  return [`dmiod will try to re-add ${leg} automatically.`, orReplace];
}
