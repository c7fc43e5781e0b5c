/**
 * Gathers the facts that `decideLeg` asks for, each at most once. No probe writes to a leg. This file has
 * the probes of a leg's content and the messages that several commands share.
 */
import { assert } from '../../../core/base/assert.ts';
import { sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import type { LegRefusalReason, Refusal } from '../../../core/control/refusal.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { describeError } from '../../host/os/system-error.ts';
import type { OpenLegs } from '../open-legs.ts';
import { readRange } from '../sector-io.ts';
import { findCurrentPartition } from './current-leg.ts';
import { decideLeg, type LegDecision, type LegPurpose } from './decide.ts';
import {
  FACT_VALUES,
  type FactName,
  type FactValue,
  type LegFacts,
  type Question,
} from './facts.ts';
import { probeContent, type Content } from './probe.ts';
import {
  findForeignSignature,
  listPartitionSignatures,
  listSignatures,
  type Signature,
} from './signatures.ts';

/** The value of a fact, optionally with a note that describes the finding in an error message. */
export type Finding<F extends FactName> = FactValue<F> | readonly [FactValue<F>, note: string];

/** The functions that determine the facts. A probe that throws yields `unknown`. */
export type Probes = { readonly [F in FactName]?: () => Finding<F> | Promise<Finding<F>> };

export interface LegInspection {
  readonly path: string;
  readonly facts: LegFacts;
  /** The notes of the findings. `error` is the message of the last probe that failed. */
  readonly notes: Partial<Record<FactName | 'error', string>>;
  /** Gathers facts until `rule` asks no more questions, and returns its result. */
  resolve<T extends { kind: string }>(rule: (facts: LegFacts) => T | Question): Promise<T>;
  decide(purpose: LegPurpose): Promise<LegDecision>;
}

/** Returns the inspection of a leg, which runs a probe only when its fact is needed. */
export function inspectLeg(path: string, probes: Probes): LegInspection {
  const facts: LegFacts = { kind: isLegUri(path) ? 'export' : 'local' };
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
  const isQuestion = (result: { kind: string }): result is Question => result.kind === 'ask';
  const resolve: LegInspection['resolve'] = async (rule) => {
    for (let result = rule(facts); ; result = rule(facts)) {
      if (!isQuestion(result)) return result;
      await gather(result.fact);
    }
  };
  const decide = (purpose: LegPurpose) =>
    resolve<LegDecision>((known) => decideLeg(known, purpose));
  return { path, facts, notes, resolve, decide };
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
export async function probeLeg(
  legs: OpenLegs,
  path: string,
  device = legs.getBlockDeviceOrAbsent(path),
): Promise<Content | undefined> {
  return legs.created.includes(path) ? undefined : probeContent(device);
}

/**
 * Returns the probes that identify the content of an open leg and compare it with the reference.
 * @param device the view of the leg through which to read
 */
export function createContentProbes(
  legs: OpenLegs,
  path: string,
  getReference: () => Promise<BlockDevice>,
  device = legs.getBlockDeviceOrAbsent(path),
  getContent = once(() => probeLeg(legs, path, device)),
): Probes {
  const compare = async (list: typeof listSignatures) =>
    compareSignatures(
      await list(device, legs.blockBytes),
      await list(await getReference(), legs.blockBytes),
    );
  return {
    async signature() {
      const content = await getContent();
      return content === undefined ? 'none' : ['found', content.description];
    },
    async hasCurrentPartition() {
      const found = await findCurrentPartition(device);
      return found === undefined
        ? 'no'
        : ['yes', `mirror ${found.mirrorName} (UUID ${found.mirrorUuid})`];
    },
    async formatMatch() {
      const own = await getContent();
      const other = await probeContent(await getReference());
      if (own?.id !== other?.id) return 'other';
      if (own?.id !== undefined) return 'same-uuid';
      return own?.description === other?.description ? 'same-format' : 'other';
    },
    startMatch: async () =>
      (await haveEqualHeads(device, await getReference())) ? 'equal' : 'different',
    async partitionMatch() {
      const finding = await compare(listPartitionSignatures);
      return typeof finding === 'string' ? 'known' : finding;
    },
    contentMatch: () => compare(listSignatures),
  };
}

/** Returns the fact `contentMatch` for a leg with the signatures `own`. */
export function compareSignatures(
  own: readonly Signature[],
  wanted: readonly Signature[],
): 'same' | 'fewer' | readonly ['foreign', string] {
  const foreign = findForeignSignature(own, wanted);
  if (foreign !== undefined) return ['foreign', foreign.description];
  return findForeignSignature(wanted, own) === undefined ? 'same' : 'fewer';
}

/** Two legs that agree in this many sectors have the same superblock of any common filesystem. */
const HEAD_SECTORS = sectorsFloor(68 * 1024);

/** Returns true if the first 68 KiB of the two devices are identical. */
export async function haveEqualHeads(one: BlockDevice, other: BlockDevice): Promise<boolean> {
  const sectors = Math.min(HEAD_SECTORS, one.sectors, other.sectors);
  return (await readRange(one, 0, sectors)).equals(await readRange(other, 0, sectors));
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
