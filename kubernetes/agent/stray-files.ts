// Deletes the files of legs that were replaced or deleted while their disk was away.
import { setTimeout as sleep } from 'node:timers/promises';

import { isObsoleteFile } from '../rules/moves.ts';
import { isLabelNewer, isOutdated } from '../rules/outdated.ts';
import { explainError, log } from '../runtime.ts';
import { deleteLegFile, type AgentContext } from './volume.ts';

const INTERVAL_MS = 5000;

/** Deletes obsolete leg files until the process ends. */
export async function sweepStrayFiles(context: AgentContext): Promise<never> {
  for (;;) {
    await sleep(INTERVAL_MS);
    await sweep(context).catch((error: unknown) => {
      log.warn(`cannot delete stray leg files: ${explainError(error)}`);
    });
  }
}

async function sweep(context: AgentContext): Promise<void> {
  const { api, options } = context;
  const { legFiles = [], unknownFiles = [] } = api.dmiodNodes.get(options.nodeName)?.status ?? {};
  if (unknownFiles.length === 0 || !context.isDiskChecked) return;
  const dropped = await api.readDroppedLegs();
  // The list of unknown files is truncated.
  for (const file of new Set([...legFiles, ...unknownFiles])) {
    if (!isObsoleteFile(api.volumes, file, dropped) || isDisputed(context, file)) continue;
    log.info({ file }, 'delete the file of a leg that has been replaced or deleted');
    await deleteLegFile(context, file);
  }
}

/** Returns true if the volume's object is too old to tell that the file is obsolete. */
function isDisputed({ api, labels }: AgentContext, file: string): boolean {
  const label = labels.get(file);
  const volume = label && api.volumes.get(label.volume);
  return (
    label !== undefined &&
    volume !== undefined &&
    (isOutdated(volume) || isLabelNewer(label, volume))
  );
}
