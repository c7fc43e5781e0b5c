/**
 * Handles the leg files that no volume expects on this node, as after the node has rejoined the cluster.
 * The controller adopts a leg that has moved here with its disk (rules/moves.ts).
 */
import { setTimeout as sleep } from 'node:timers/promises';

import { getErrorMessage } from '../../core/control/error.ts';
import { classifyFile } from '../rules/moves.ts';
import { LEASE_SECONDS } from '../rules/volume.ts';
import { log } from '../runtime.ts';
import { deleteLegFile, withdrawLeg, type AgentContext } from './volume.ts';

const INTERVAL_MS = 5000;
/** A node that still reports a leg after this time is alive, so its disk has been copied and not moved. */
const DUPLICATE_MS = 2000 * LEASE_SECONDS;

/** Deletes obsolete leg files and withdraws duplicates, until the process ends. */
export async function sweepStrayFiles(context: AgentContext): Promise<never> {
  let duplicates: ReadonlyMap<string, number> = new Map();
  for (;;) {
    await sleep(INTERVAL_MS);
    duplicates = await sweep(context, duplicates).catch((error: unknown) => {
      log.warn(`cannot remove stray leg files: ${getErrorMessage(error)}`);
      return new Map<string, number>();
    });
  }
}

/** Takes and returns the time since which each file has been a duplicate. */
async function sweep(context: AgentContext, earlier: ReadonlyMap<string, number>) {
  const { api, options } = context;
  const duplicates = new Map<string, number>();
  const { legFiles = [], unknownFiles = [] } = api.dmiodNodes.get(options.nodeName)?.status ?? {};
  if (unknownFiles.length === 0) return duplicates;
  const dropped = await api.readDroppedLegs();
  for (const file of new Set([...legFiles, ...unknownFiles])) {
    const cluster = { nodes: api.getNodes(), volumes: [...api.volumes.values()] };
    const kind = classifyFile(cluster, options.nodeName, file, dropped);
    const sinceMs = earlier.get(file) ?? performance.now();
    if (kind === 'obsolete') {
      log.info({ file }, 'delete the file of a leg that has been replaced or deleted');
      await deleteLegFile(context, file);
    } else if (kind === 'duplicate' && legFiles.includes(file)) {
      duplicates.set(file, sinceMs);
      if (performance.now() < sinceMs + DUPLICATE_MS) continue;
      // The copy misses all later writes, so it must never be adopted when the original fails.
      log.warn({ file }, 'another node has this leg too, so the file here is never used again');
      await withdrawLeg(context, file);
    }
  }
  return duplicates;
}
