/**
 * The facts about a leg on which decide.ts bases its verdicts. Most facts cost a read or a process, so a
 * decision asks for them one at a time, and inspect.ts runs the probes. A failed probe yields `unknown`.
 */

/**
 * The values of each fact. The "reference" is the leg whose content counts as the mirror's, and a
 * "signature" is what blkid recognizes, such as a filesystem or a partition table.
 */
export const FACT_VALUES = {
  // What the leg is.

  kind: ['local', 'export'],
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
  /**
   * The persistent key, compared with that of the leg that was at this path. The key is a disk's WWID or
   * serial number, or a file's inode number and birth time. A leg without one is `unknown`.
   */
  key: ['same', 'other', 'unknown'],

  // What the leg holds.

  signature: ['none', 'found', 'unknown'],
  /** Samples of the raw content. */
  sample: ['zeros', 'data', 'unknown'],

  // How the leg compares with the reference.

  /** The signature of the leg as a whole. `same-format` applies to a format that has no UUID. */
  formatMatch: ['same-uuid', 'same-format', 'other', 'unknown'],
  /** The first 68 KiB, byte by byte. */
  startMatch: ['equal', 'different', 'unknown'],
  /** `foreign` if the leg has a partition, or a signature in one, that the reference lacks. */
  partitionMatch: ['known', 'foreign', 'unknown'],
  /**
   * All signatures of the leg and of its partitions. `foreign` if the reference lacks one of them. The
   * reference itself is `same`, and an absent reference counts as blank.
   */
  contentMatch: ['same', 'fewer', 'foreign', 'unknown'],

  // Whether another program has written to the leg since the mirror left it.

  /**
   * The write stamp: a file's timestamp or a disk's write counter. `held`: another program has had the
   * leg open. `unusable`: a reboot has reset the counter. `none`: a crash has left no stamp.
   */
  stamp: ['same', 'changed', 'held', 'unusable', 'none'],
  /**
   * The first 2 MiB and the other ranges that a mount changes (volumes.ts), compared with the digest in this
   * host's stamp, or with the checksums on the leg.
   */
  head: ['intact', 'no-baseline', 'modified', 'unknown'],
  /** As much of the other data as a start has time to read. */
  body: ['intact', 'modified', 'unknown'],
  /**
   * Evidence of a write after an unclean stop, which dirty regions hide from `head` (leg-image.ts).
   * `ambiguous`: either every in-sync leg was mounted, or the crash came within seconds of an unmount.
   */
  crashEvidence: ['none', 'ambiguous', 'found', 'unknown'],
  /**
   * Whether the leg has the signatures with which the mirror left it. A daemon that gives up a disk stores a
   * hash of their UUIDs in the superblock (../content-tag.ts), and a disk that no longer matches is `reused`.
   * An unchanged stamp or digest also proves `as-left`.
   */
  tag: ['as-left', 'none', 'reused'],
  /** Whether an entry of /etc/fstab may have mounted the leg while the mirror was stopped (fstab-entry.ts). */
  fstab: ['none', 'listed', 'unknown'],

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
  /** Whether an in-sync leg has the last bitmap writes (core/mirror/bitmap/sync-marker.ts). */
  recency: ['current', 'behind', 'rolled-back'],
  /** The leg that the operator has named with `--adopt`. */
  adoption: ['none', 'this-leg', 'other-leg'],
  /** `running` if the superblock of a contested leg has an update that the open legs lack. */
  holder: ['idle', 'running', 'unknown'],
  /** Whether the superblocks suggest that a daemon has run the mirror since the state file was written. */
  hasRunElsewhere: ['no', 'yes'],
  /**
   * `better`: another in-sync leg has less doubt (`rankLeg`). `absent`: none has, but one is missing.
   * `none`: this is the only in-sync leg.
   */
  peer: ['better', 'absent', 'no-better', 'none'],
  /** `ruled-out`: the leg's filesystems show that nobody has mounted them. `no-content`: blkid finds nothing. */
  mount: ['ruled-out', 'no-content', 'possible', 'unknown'],
  /** Whether the reference has better evidence (`rankLeg`) than this leg. `none`: no leg qualifies. */
  reference: ['better', 'equal', 'none'],

  // For a re-add.

  /**
   * `lost` if an export no longer returns the data of which the mirror has kept fingerprints, for example
   * because its image was replaced. A local leg counts as `kept`.
   */
  exportData: ['kept', 'lost', 'unknown'],
  /**
   * Whether the leg has writes that the mirror lacks, because the mirror was started from a clone. The
   * superblocks can then be equal, so the probe looks for data that the mirror's bitmaps do not explain.
   */
  newerWrites: ['no', 'yes', 'unknown'],
  /** Whether the first 2 MiB have such data. Unlike `head`, this needs neither a digest nor checksums. */
  untrackedHead: ['no', 'yes', 'unknown'],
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
