import type { NbdServerOptions } from '../../../daemon/nbd/server/server.ts';

const discard = (): Promise<void> => Promise.resolve();

/** Stores that keep nothing, for an NBD server that runs without a daemon. */
export const NO_STORES: Pick<NbdServerOptions, 'ownerStore' | 'writerStore'> = {
  ownerStore: { read: () => null, write: discard, remove: discard },
  writerStore: { read: () => [], save: discard, commit: discard },
};
