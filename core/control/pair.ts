/** What `pair` answers: mirrors whose legs are on several hosts, as this host sees them. */
import type { LegState } from './status.ts';

export interface PairSide {
  /** As the host that serves, or served last, calls it. */
  readonly leg: string;
  /** Where it is; null: its name does not tell. */
  readonly host: string | null;
  readonly state: LegState;
  /** It is a disk of this host. */
  readonly isHere: boolean;
  /** It has all that clients were told of. Null: it had when it was last written to; nobody knows since. */
  readonly mayTakeOver: boolean | null;
}

export interface Pair {
  /** Of the mirror. */
  readonly name: string;
  /** The host that has the legs, or had them last. */
  readonly host: string;
  /** `here`, `there`: on that host. `nowhere`: not as far as this one can see. */
  readonly served: 'here' | 'there' | 'nowhere';
  /** Legs without which it does not go on before an operator says so, or should not be started here. */
  readonly waitsFor: readonly string[];
  readonly sides: readonly PairSide[];
}

export interface PairReport {
  readonly pairs: readonly Pair[];
}
