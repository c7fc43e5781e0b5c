// Formats the headline and the conditions of a device (core/control/conditions.ts).
import { formatAdvice } from '../../core/control/device-text.ts';
import {
  classifyHealth,
  describeHealthyDevices,
  formatHeadline,
  needsAttention,
} from '../../core/control/redundancy.ts';
import type { Advice, Condition, DeviceStatus } from '../../core/control/status.ts';
import { wrapWords, type Line } from './text.ts';

/** Returns the headline of each device that needs attention, or one line that says that none does. */
export function formatHealthLines(devices: readonly DeviceStatus[]): Line[] {
  const shown = devices.length === 1 ? devices : devices.filter(needsAttention);
  if (shown.length > 0 || devices.length === 0) return shown.map(markHeadline);
  const text = `All devices are HEALTHY: ${describeHealthyDevices(devices)}.`;
  return [{ text, start: text.indexOf('HEALTHY'), end: text.indexOf(':'), color: 'green' }];
}

function markHeadline(device: DeviceStatus): Line {
  const text = `${formatHeadline(device)}.`;
  const health = classifyHealth(device);
  const start = text.indexOf(health, device.name.length);
  const isCritical = device.conditions.some(({ severity }) => severity === 'critical');
  const color = isCritical ? 'red' : needsAttention(device) ? 'yellow' : 'green';
  return { text, start, end: start + health.length, color };
}

/**
 * Returns the headline, and for each condition what has happened and the command to run. The prose
 * is wrapped to `columns`. A command is never wrapped, so that it can be pasted.
 */
export function formatHealthBlock(device: DeviceStatus, columns: number): Line[] {
  const paragraphs = device.conditions.flatMap((condition, i) => [
    ...(i > 0 ? [''] : []),
    ...formatAdviceLines(condition, columns),
  ]);
  return [markHeadline(device), ...paragraphs];
}

/** Returns what has happened, wrapped to `columns`, and the command on a line of its own. */
export function formatAdviceLines({ message, action, command }: Advice, columns: number): string[] {
  return [
    ...wrapWords(`${startSentence(message)}.`, columns, '  '),
    ...(command === null ? [] : [...wrapWords(`${action}, run:`, columns, '  '), `    ${command}`]),
  ];
}

/** Returns the headline and one condition, by default the worst, on a single line. */
export function formatHealth(
  device: DeviceStatus,
  condition: Condition | undefined = device.conditions[0],
): string {
  return `${formatHeadline(device)}.${condition ? ` ${startSentence(formatAdvice(condition))}` : ''}`;
}

/** Capitalizes the first word, unless it is a path, a URI or the name of a program. */
export function startSentence(text: string): string {
  return text.replace(/^(?!dmio)[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase());
}
