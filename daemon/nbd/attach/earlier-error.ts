/**
 * Keeps a new attachment from inheriting the writeback error of an earlier client.
 *
 * A mirror reports lost writes to the next FLUSH, even that of a later connection if the earlier clients never
 * received the error (core/mirror/writeback-errors.ts). For a new attachment, that FLUSH would come from the
 * replay of a journal, and the mount would fail although the mirror works again.
 */
import { constants } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { fallBackOn, isSystemError } from '../../../core/base/expected-errors.ts';
import { describeError } from '../../host/os/system-error.ts';
import { withTimeout } from '../../host/os/timing.ts';
import { openNbd } from './driver.ts';

/** Flushes keep failing until the mirror has rewritten the affected regions. */
const MAX_FLUSHES = 20;
const RETRY_MS = 250;
/** A suspended device answers no flush, and must not keep the attach waiting. */
const TIMEOUT_MS = 10_000;

/**
 * Flushes the nbd device at `path` until that succeeds, and returns a warning if a flush has failed. Returns
 * null otherwise, and if the device cannot be flushed now. The mirror then keeps any error for a later flush.
 */
export function takeEarlierError(path: string): Promise<string | null> {
  return withTimeout(
    flushRepeatedly(path).catch(fallBackOn(isSystemError, null)),
    TIMEOUT_MS,
    null,
  );
}

async function flushRepeatedly(path: string): Promise<string | null> {
  const file = await openNbd(path, constants.O_RDONLY);
  let warning: string | null = null;
  try {
    for (let flushes = 0; flushes < MAX_FLUSHES; flushes += 1) {
      const error = await file.sync().then(() => null, describeError);
      if (error === null) break;
      warning = `an earlier flush of the device has failed (${error}), so writes from before this attach may be lost`;
      await sleep(RETRY_MS);
    }
    return warning;
  } finally {
    await file.close();
  }
}
