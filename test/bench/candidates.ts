// Lists the servers and the configurations of dmiod that the benchmark compares.
import type { CommandArgs } from '../../core/control/commands.ts';
import type { Layout } from './layouts.ts';
import { dmiodDaemon, NBDKIT, QEMU_NBD, QEMU_QUORUM, type BenchServer } from './servers.ts';

export interface CandidateSpec {
  /** The candidate's key in the results, and its name in the tables. */
  readonly label: string;
  readonly server: BenchServer;
  /** The number of files to which the server writes each block. */
  readonly copies: 1 | 2;
  /** For dmiod, the arguments of `create` that differ from the defaults. */
  readonly create?: Partial<CommandArgs<'create'>>;
  /** The storage of the legs. The default is files in one directory. */
  readonly layout?: Layout;
  /** For the baseline of an A/B comparison, the directory of its build. */
  readonly dist?: string;
}

export const DMIOD: CandidateSpec = { label: 'dmiod', server: dmiodDaemon(), copies: 2 };
const QUORUM: CandidateSpec = { label: 'qemu quorum', server: QEMU_QUORUM, copies: 2 };
export const MIRRORS: readonly CandidateSpec[] = [DMIOD, QUORUM];

/** dmiod and the servers that it is compared with, all of which use the page cache. */
export const PEERS: readonly CandidateSpec[] = [
  DMIOD,
  QUORUM,
  { label: 'nbdkit', server: NBDKIT, copies: 1 },
  { label: 'qemu-nbd', server: QEMU_NBD, copies: 1 },
];

export const NO_CHECKSUMS: CandidateSpec = {
  ...DMIOD,
  label: '--checksums off',
  create: { options: { checksums: 'off' } },
};
export const NODE_ENGINE: CandidateSpec = {
  ...DMIOD,
  label: '--engine node',
  server: dmiodDaemon('--engine', 'node'),
};
export const UNVERIFIED_READS: CandidateSpec = {
  ...DMIOD,
  label: '--no-verify-reads',
  create: { options: { verifyReads: false } },
};
export const WITH_SNAPSHOT: CandidateSpec = { ...DMIOD, label: 'dmiod with a snapshot' };

/** The label of the baseline for resync and scrub. */
export const DD_LABEL = 'dd';

/** Returns the label that the candidate `label` has when it runs the baseline of an A/B comparison. */
export function labelBaseline(label: string): string {
  return `${label}, before`;
}
