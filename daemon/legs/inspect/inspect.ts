/**
 * Gathers the facts that `decideLeg` asks for, each at most once. No probe writes to a leg. This file has
 * the probes of a leg's content and the messages that several commands share.
 */
import { assert } from '../../../core/base/assert.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { LegRefusalReason, Refusal } from '../../../core/control/refusal.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { describeError } from '../../host/os/system-error.ts';
import { hasData } from '../erase.ts';
import type { OpenLegs } from '../open-legs.ts';
import { findCurrentPartition } from './current-leg.ts';
import { decideLeg, type LegDecision, type LegPurpose } from './decide.ts';
import { FACT_VALUES, type FactName, type FactValue, type LegFacts } from './facts.ts';
import { probeContent, type Content } from './probe.ts';

/** The value of a fact, optionally with a note that describes the finding in an error message. */
export type Finding<F extends FactName> = FactValue<F> | readonly [FactValue<F>, note: string];

/** The functions that determine the facts. A probe that throws yields `unknown`. */
export type Probes = { readonly [F in FactName]?: () => Finding<F> | Promise<Finding<F>> };

export interface LegInspection {
  readonly path: string;
  readonly facts: LegFacts;
  /** The notes of the findings. `error` is the message of the last probe that failed. */
  readonly notes: Partial<Record<FactName | 'error', string>>;
  /** Runs the probe of one fact, and adds the result to `facts`. */
  gather(fact: FactName): Promise<void>;
  decide(purpose: LegPurpose): Promise<LegDecision>;
}

/** Returns the inspection of a leg, which runs a probe only when its fact is needed. */
export function inspectLeg(path: string, probes: Probes): LegInspection {
  const facts: LegFacts = {};
  const notes: LegInspection['notes'] = {};
  async function gather(fact: FactName): Promise<void> {
    const probe = probes[fact];
    assert(probe !== undefined, 'the decision needs a fact that has no probe');
    try {
      const finding = await probe();
      Object.assign(facts, { [fact]: typeof finding === 'string' ? finding : finding[0] });
      if (typeof finding !== 'string') notes[fact] = finding[1];
    } catch (error) {
      if (!FACT_VALUES[fact].some((value) => value === 'unknown')) throw error;
      Object.assign(facts, { [fact]: 'unknown' });
      notes.error = describeError(error);
    }
  }
  async function decide(purpose: LegPurpose): Promise<LegDecision> {
    for (;;) {
      const result = decideLeg(facts, purpose);
      if (result.kind !== 'ask') return result;
      await gather(result.fact);
    }
  }
  return { path, facts, notes, gather, decide };
}

/** Returns a function that calls `compute` at most once. */
export function once<T>(compute: () => Promise<T>): () => Promise<T> {
  let result: Promise<T> | undefined;
  return () => (result ??= compute());
}

/**
 * Returns the signature of an open leg, or undefined if it has none or was just created.
 * @throws Error if the leg cannot be read or blkid fails
 */
export async function probeLeg(legs: OpenLegs, path: string): Promise<Content | undefined> {
  return legs.created.includes(path) ? undefined : probeContent(legs.getBlockDeviceOrAbsent(path));
}

/** Returns the probes that find out what overwriting an open leg would destroy. */
export function createContentProbes(
  legs: OpenLegs,
  path: string,
  getContent = () => probeLeg(legs, path),
): Probes {
  return {
    async signature() {
      const content = await getContent();
      return content === undefined ? 'none' : ['found', content.description];
    },
    async sample() {
      if (legs.created.includes(path)) return 'zeros';
      return (await hasData(legs.getBlockDeviceOrAbsent(path))) ? 'data' : 'zeros';
    },
    async hasCurrentPartition() {
      const found = await findCurrentPartition(legs.getBlockDeviceOrAbsent(path));
      return found === undefined
        ? 'no'
        : ['yes', `mirror ${found.mirrorName} (UUID ${found.mirrorUuid})`];
    },
  };
}

/**
 * Returns the error for a leg that has a superblock or a signature, or that cannot be checked for them.
 * @param remedy the advice that ends the message, if the leg is known to hold something
 * @param refusal replaces the details of the error
 */
export function existingDataError(
  { path, notes }: LegInspection,
  reason: LegRefusalReason,
  remedy: string,
  refusal?: Refusal,
): ControlError {
  if (reason === 'unreachable')
    return new ControlError('no-leg', `leg ${path} is unreachable (${notes.error})`, refusal);
  if (reason === 'unchecked') {
    const failed = `leg ${path} cannot be checked for existing data: ${notes.error}`;
    return new ControlError('io', `${failed}. Correct this error and try again`, refusal);
  }
  if (reason === 'current-leg') {
    const disk = isLegUri(path) ? 'UNDERLYING_DEVICE' : shellQuote(path);
    return new ControlError(
      'would-lose-data',
      `a partition of leg ${path} belongs to ${notes.hasCurrentPartition}. To start that mirror, run: ` +
        `dmio assemble --scan. To give up that mirror instead, first run: sfdisk --delete ${disk}`,
      refusal ?? { code: 'current-leg', leg: path },
    );
  }
  if (reason === 'foreign-superblock')
    return new ControlError(
      'would-lose-data',
      `leg ${path} ${notes.superblock}; ${remedy}`,
      refusal,
    );
  return new ControlError(
    'would-lose-data',
    `leg ${path} contains ${notes.signature ?? 'unidentified data'}; ${remedy}`,
    refusal ?? { code: 'leg-has-data', leg: path },
  );
}
