/**
 * The facts about a leg on which decide.ts bases its verdicts. Most facts cost a read or a process, so a
 * decision asks for them one at a time, and inspect.ts runs the probes. A failed probe yields `unknown`.
 */

/** The values of each fact. A "signature" is what blkid recognizes, such as a filesystem or a partition table. */
export const FACT_VALUES = {
  // What the leg is.

  /**
   * `own` fits the history of this leg in this mirror, and `foreign` includes a split brain. A bad sector
   * makes a superblock `damaged`, whereas `unknown` means that the leg does not respond.
   */
  superblock: ['none', 'own', 'foreign', 'damaged', 'unknown'],
  /** Whether another mirror can be assembled from the leg (current-leg.ts). */
  isCurrentElsewhere: ['no', 'yes'],
  /** The same for any partition of the leg. */
  hasCurrentPartition: ['no', 'yes'],
  /** Whether the mirror's bitmaps list every write since the superblock that is now on the leg. */
  bitmap: ['complete', 'incomplete'],

  // What the leg holds.

  signature: ['none', 'found', 'unknown'],
  /** Samples of the raw content. */
  sample: ['zeros', 'data', 'unknown'],

  // Whether another program has written to the leg since the mirror left it (outside-writes.ts).

  /** The label at the start of a disk. A plain leg has `none`. */
  label: ['none', 'intact', 'overwritten'],
  /**
   * The modification time of a file, compared with its write stamp (write-stamps.ts). Without a stamp, the time
   * is `early` if it is close to that of the superblock, and `late` if no crash explains it. `left-out` means
   * that an earlier inspection has found an outside write.
   */
  stamp: ['same', 'changed', 'early', 'late', 'left-out', 'none'],
  /** The first 2 MiB of a plain leg. `intact` means that nothing there contradicts the checksums. */
  head: ['intact', 'modified', 'unknown'],
  /** All data, as far as a start has time to read it. `intact` means that every block has been verified. */
  body: ['intact', 'modified', 'unknown'],

  // For a new mirror.

  /** Whether any leg of the mirror was missing or empty before the command. */
  hasEmptyLeg: ['no', 'yes'],
  /** What the leg holds beyond the end of the new device (size-rule.ts). `content` has a signature. */
  overhang: ['none', 'unidentified', 'content', 'unknown'],
  /** The raw content of an unidentified overhang. */
  tail: ['zeros', 'data', 'unknown'],

  // For a mirror that starts.

  /**
   * The state that the authoritative superblock gives the leg (select-superblock.ts). A `contested` leg
   * could not be opened, because an unidentified process holds it.
   */
  state: ['in-sync', 'resyncing', 'inactive', 'contested'],
  /**
   * `older-copy` if the superblock is older than one that the leg is known to have stored. `rolled-back` if
   * the superblock is current, but the leg has lost a durable bitmap write (core/mirror/bitmap/sync-marker.ts).
   */
  recency: ['current', 'rolled-back', 'older-copy'],
  /** The leg that the operator has named with `--adopt`. */
  adoption: ['none', 'this-leg', 'other-leg'],
  /** `running` if the superblock of a contested leg has an update that the open legs lack. */
  holder: ['idle', 'running', 'unknown'],
  /** Whether the authoritative superblock lists no other leg as in sync. */
  isOnlySource: ['no', 'yes'],
  /** Whether another in-sync leg has less doubt. `decideStart` determines this fact. */
  hasBetterPeer: ['no', 'yes'],

  // For a re-add.

  /**
   * `lost` if an export no longer returns the data of which the mirror has kept fingerprints, for example
   * because its image was replaced. A local leg counts as `kept`.
   */
  exportData: ['kept', 'lost', 'unknown'],
} as const;

export type FactName = keyof typeof FACT_VALUES;
export type FactValue<F extends FactName> = (typeof FACT_VALUES)[F][number];
/** The facts that have been gathered so far. */
export type LegFacts = { [F in FactName]?: FactValue<F> };

/** Tests whether a fact has one of the values. */
export type Is = <F extends FactName>(fact: F, ...values: readonly FactValue<F>[]) => boolean;

/** The decision needs a fact that has not been gathered yet. */
export interface Question {
  readonly kind: 'ask';
  readonly fact: FactName;
}

/**
 * Returns the result of `decide`, unless that function has tested a fact that has not been gathered. The
 * result is then discarded, and the first such fact is returned as a question.
 */
export function evaluate<T>(facts: LegFacts, decide: (is: Is) => T): T | Question {
  const missing: FactName[] = [];
  const result = decide((fact, ...values) => {
    if (facts[fact] === undefined) missing.push(fact);
    return values.some((value) => value === facts[fact]);
  });
  const [fact] = missing;
  return fact === undefined ? result : { kind: 'ask', fact };
}
