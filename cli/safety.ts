/** The sentences that `status` begins with: is the data safe, and what is to be done? Pure. */
import { isSafe, wholeLegs } from '../core/control/safety.ts';
import { shellWord } from '../core/control/shell-word.ts';
import type { DeviceStatus, LegStatus } from '../core/control/status.ts';
import { heldWords } from '../core/control/when-alone.ts';
import { differenceText } from './format-upkeep.ts';
import { plural } from './text.ts';

/** Of one device its sentence; of many only those somebody has to look at. */
export function safetyLines(devices: readonly DeviceStatus[]): string[] {
  const summarized = summarizedDevices(devices);
  if (summarized.length > 0 || devices.length === 0) return summarized.map(safetyOf);
  const mirrors = devices.filter(({ legs }) => legs.length > 0);
  return [`All is well: ${plural(mirrors.length, 'mirror')} can lose any one leg.`];
}

/** Returns the devices that get a summary line of their own: the only device, or those that need attention. */
export function summarizedDevices(devices: readonly DeviceStatus[]): readonly DeviceStatus[] {
  if (devices.length === 1) return devices;
  return devices.filter((device) =>
    device.legs.length > 0 ? !isSafe(device) : device.state !== 'in-sync',
  );
}

export function safetyOf(device: DeviceStatus): string {
  const { name, state, legs, reason, scrub } = device;
  if (state === 'failed') return `${name} is not served: ${reason ?? 'no leg takes writes'}.`;
  if (device.waitsFor.length > 0) return heldWords(device);
  if (state === 'suspended') {
    return `${name} is suspended: clients wait. To go on: dmio resume ${shellWord(name)}`;
  }
  if (legs.length === 0)
    return `${name} is served. It is no mirror: there is one copy of its data.`;
  const whole = wholeLegs(device);
  const difference = differenceText(name, scrub, legs);
  if (whole.length > 1 && difference !== null) return `${name}: ${difference}`;
  // One that is being replaced needs nobody's help.
  const leaving = legs.map(({ replaces }) => replaces);
  const out = legs.find((leg) => !whole.includes(leg) && !leaving.includes(leg.leg));
  if (whole.length === 0) {
    return `${name} is at risk: no leg has all data, and any that fails may lose some. ${remedy(device, out)}`;
  }
  if (whole.length === 1) {
    return `${name} is safe on ${whole[0]?.leg ?? ''} only. ${remedy(device, out)}`;
  }
  const safe = `${name} is safe: it can lose any one leg.`;
  return out === undefined ? safe : `${safe} ${remedy(device, out)}`;
}

/** `out`: the first leg that would be no help now. */
function remedy({ name, reason: obstacle }: DeviceStatus, out: LegStatus | undefined): string {
  const device = shellWord(name);
  if (out === undefined) return `Add a second leg: dmio leg add ${device} LEG`;
  const { leg, state, failedByHand, note, cause, recovery } = out;
  if (state === 'in-sync') return `${leg} may be lost: ${note ?? 'it does not answer'}.`;
  if (state === 'resyncing') return `${leg} is being filled: ${obstacle ?? 'nothing to do.'}`;
  const typed = shellWord(leg);
  const replace = `dmio leg replace ${device} ${typed} NEW`;
  if (failedByHand)
    return `Bring ${leg} back: dmio leg re-add ${device} ${typed}, or replace it: ${replace}`;
  // Whoever answers so is broken: it is no cable, and no server that is away.
  if (cause?.code === 'io-error' && cause.errno === 'EIO')
    return `${leg} answers with I/O errors. Replace it: ${replace}`;
  if (
    recovery !== null &&
    'lastError' in recovery &&
    recovery.lastError?.code === 'would-lose-data'
  ) {
    return `${leg} holds something else. To overwrite it: dmio leg re-add ${device} ${typed} --force`;
  }
  if (recovery?.code === 'gave-up') return `Replace ${leg}: ${replace}`;
  return `${leg} is tried again by itself; if it is broken, replace it: ${replace}`;
}
