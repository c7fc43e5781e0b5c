/** Looks for disks on this host that carry the UUID of a mirror's content. */
import { existsSync } from 'node:fs';
import type { StatusReport } from '../../core/control/status.ts';
import type { CommandContext } from './context.ts';

/** Returns the copies of the mirrors in `report`, by default all. Finds none on a host without udev. */
export async function listContentCopies(context: CommandContext, report?: StatusReport) {
  if (!existsSync('/run/udev/data')) return [];
  const { findContentCopies } = await import('../local/tools/content-copies.ts');
  if (report !== undefined && findContentCopies(report.devices).length === 0) return [];
  // A suspect may be a leg of a device that is not in the report, such as a replica.
  const copies = findContentCopies((await context.call('status', {})).devices);
  return copies.filter((copy) => report?.devices.some(({ name }) => name === copy.name) ?? true);
}
