/**
 * Applies `decideLeg` to the legs of a mirror that is about to start. The metadata has already given each
 * leg a state (core/mirror/assemble), but cannot show what other programs have done to the leg since.
 *
 * A second daemon that starts from a contested leg during or after the inspection is not detected. That
 * is equally true of any missing leg, and the split brain is found when the leg is re-added.
 */
import { advise, formatAdvice } from '../../../core/control/device-text.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { NativeLegPlan } from '../../../core/mirror/assemble/select-superblock.ts';
import { assessRecency, type Recency } from '../../../core/mirror/bitmap/sync-marker.ts';
import { hasMissedUpdate, type Superblock } from '../../../core/mirror/format/superblock.ts';
import type { LegRecord } from '../../../core/mirror/superblock/update.ts';
import { openErrorToControlError } from '../../host/files/classify-open-error.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import type { DeviceRecord } from '../../state/device-record.ts';
import { checkContentTag } from '../content-tag.ts';
import { readLegIdentity } from '../identity.ts';
import type { OpenLegs } from '../open-legs.ts';
import type { ReadError } from '../patched-device.ts';
import { createPatchedImage } from './bad-sectors.ts';
import {
  DOUBT_ORDER,
  EVIDENCE_ORDER,
  rankLeg,
  type LegRank,
  type LegVerdict,
  type StartPurpose,
} from './decide.ts';
import type { FactValue } from './facts.ts';
import { probeFstab } from './fstab-entry.ts';
import {
  compareSignatures,
  haveEqualHeads,
  inspectLeg,
  once,
  probeLeg,
  type LegInspection,
  type Probes,
} from './inspect.ts';
import { LegImage } from './leg-image.ts';
import { examineHead } from './modified.ts';
import {
  findForeignSignature,
  hasPartitions,
  listPartitionSignatures,
  listSignatures,
  type Signature,
} from './signatures.ts';
import { classifyStamp, isAsLeft } from './write-stamps.ts';
import { peekMetadata } from '../find-disk.ts';

/** A mirror whose metadata has been read. */
export interface StartingMirror {
  readonly purpose: StartPurpose;
  /** The leg whose content the operator wants to keep. */
  readonly adoptedLeg: string | undefined;
  readonly legs: OpenLegs;
  /** Null if this host has not run the mirror. */
  readonly record: Pick<DeviceRecord, 'left' | 'mirror'> | null;
  readonly authoritative: Superblock;
  /** The state that the metadata gives each leg. */
  readonly planned: readonly ProposedLeg[];
}

type ProposedLeg = LegRecord & Pick<NativeLegPlan, 'canResyncFromBitmap' | 'onDisk'>;

/** The verdict on one leg. `note` explains why a leg is left out. See `Leg.wasContradicted`. */
export type StartVerdict = LegVerdict & {
  readonly note: string;
  readonly wasContradicted: boolean;
  readonly readErrors: readonly ReadError[];
};

interface StartingLeg {
  readonly state: LegRecord['state'];
  readonly inspection: LegInspection;
  readonly image: LegImage;
  readonly getSignatures: () => Promise<readonly Signature[]>;
}

/**
 * Returns the verdict on each open leg, by path. Writes nothing.
 * @throws ControlError with code `would-lose-data` if it is unclear which leg has the mirror's data; with
 *   code `busy` if another daemon may run the mirror
 */
export function decideStartingLegs(mirror: StartingMirror): Promise<Map<string, StartVerdict>> {
  const inspector = new StartInspector(mirror);
  // Without another in-sync leg, a timeout on a bad sector would keep the mirror from starting.
  return mirror.legs.timeouts.extendDuring(
    (path) => inspector.isLastInSyncLeg(path),
    () => inspector.decide(),
  );
}

class StartInspector {
  private readonly mirror: StartingMirror;
  private readonly present: readonly StartingLeg[];
  /** The in-sync legs that could not be opened. */
  private readonly absent: readonly string[];

  constructor(mirror: StartingMirror) {
    const { legs, planned, authoritative } = mirror;
    const wasInSync = ({ uuid }: LegRecord): boolean =>
      authoritative.legs.some((leg) => leg.uuid === uuid && leg.state === 'in-sync');
    this.mirror = mirror;
    this.present = planned
      .filter(({ path, state }) => state !== 'missing' && legs.isOpen(path))
      .map((leg) => this.inspect(leg));
    this.absent = planned
      .filter((leg) => leg.state === 'missing' && wasInSync(leg))
      .map(({ path }) => path);
  }

  async decide(): Promise<Map<string, StartVerdict>> {
    const { purpose, adoptedLeg } = this.mirror;
    if (adoptedLeg !== undefined && !listPaths(this.present).includes(adoptedLeg))
      throw new ControlError(
        'bad-argument',
        `cannot adopt ${adoptedLeg}: it is not one of the usable legs that were given`,
      );
    if (purpose.kind !== 'assemble') await this.checkContestedLegs();
    const decided: [StartingLeg, LegVerdict][] = [];
    for (const leg of this.present) decided.push([leg, await leg.inspection.decide(purpose)]);
    const verdicts = new Map<string, StartVerdict>();
    // Any other refusal comes first, because the leg suggested for adoption might be a reformatted one.
    const asksForAdoption = ([, verdict]: [StartingLeg, LegVerdict]): number =>
      Number(verdict.kind === 'refuse' && verdict.reason === 'modified-source');
    for (const [leg, verdict] of decided.toSorted(
      (a, b) => asksForAdoption(a) - asksForAdoption(b),
    )) {
      const { path, notes } = leg.inspection;
      if (verdict.kind === 'refuse') {
        const isAlike = (other: LegVerdict): boolean =>
          other.kind === 'refuse' && other.reason === verdict.reason;
        const refused = decided.flatMap(([other, result]) => (isAlike(result) ? [other] : []));
        throw await this.toError(verdict.reason, refused);
      }
      let note = '';
      if (verdict.kind === 'leave-out' && verdict.reason === 'unchecked')
        note =
          this.mirror.legs.timeouts.findError(path)?.message ??
          `${path} cannot be checked for existing data: ${notes.error}`;
      else if (verdict.kind === 'leave-out' && verdict.reason === 'in-fstab')
        note = `${path} may have newer files, because /etc/fstab may have mounted it`;
      else if (verdict.kind === 'leave-out') {
        const kept = decided.flatMap(([other, { kind }]) => (kind === 'leave-out' ? [] : [other]));
        note = `${await describeLeg(leg, kept)} that does not match the mirror's data`;
      }
      const wasContradicted = await leg.image.wasContradicted();
      verdicts.set(path, { ...verdict, note, wasContradicted, readErrors: leg.image.readErrors });
    }
    return verdicts;
  }

  /** Returns true if the leg is in sync, and every other in-sync leg is absent or has timed out. */
  isLastInSyncLeg(path: string): boolean {
    const { timeouts } = this.mirror.legs;
    const usable = listPaths(this.inSync).filter((leg) => timeouts.findError(leg) === undefined);
    return usable.length === 1 && usable[0] === path;
  }

  /** The daemon's sandbox normally hides which process holds a disk, so its superblock has to tell. */
  private async checkContestedLegs(): Promise<void> {
    const { legs, planned, authoritative, purpose } = this.mirror;
    for (const [path, error] of legs.suspects) {
      const holder = async (): Promise<FactValue<'holder'>> => {
        const knownSectors = planned.find((leg) => leg.path === path)?.deviceSectors;
        const found = await peekMetadata(path, legs.loop, knownSectors);
        if (found.kind !== 'superblock') return found.kind === 'none' ? 'idle' : 'unknown';
        // Disk names can change, so the path may now name a disk that is not a leg of this mirror.
        const isOwn = found.superblock.mirrorUuid === authoritative.mirrorUuid;
        return isOwn && hasMissedUpdate(authoritative, found.superblock) ? 'running' : 'idle';
      };
      const verdict = await inspectLeg(path, { state: () => 'contested', holder }).decide(purpose);
      if (verdict.kind === 'refuse') throw openErrorToControlError(error);
    }
  }

  private inspect(planned: ProposedLeg): StartingLeg {
    const { legs, authoritative, adoptedLeg } = this.mirror;
    const { path, state } = planned;
    const image = this.openImage(planned);
    const { device } = image;
    const getSignatures = once(async () => {
      const list = (await this.areStartsEqual()) ? listPartitionSignatures : listSignatures;
      return list(device, authoritative.blockBytes ?? legs.blockBytes);
    });
    const inspection = inspectLeg(path, {
      ...createWriteProbes(this.mirror, planned, image),
      body: async () =>
        (await image.hasModifiedBody(listImages(this.inSync))) ? 'modified' : 'intact',
      crashEvidence: () => this.findCrashEvidence(leg),
      recency: () => this.findRecency(leg),
      adoption() {
        if (adoptedLeg === undefined) return 'none';
        return adoptedLeg === path ? 'this-leg' : 'other-leg';
      },
      state: () => (state === 'in-sync' || state === 'resyncing' ? state : 'inactive'),
      bitmap: () => (planned.canResyncFromBitmap ? 'complete' : 'incomplete'),
      signature: async () => ((await getSignatures()).length === 0 ? 'none' : 'found'),
      contentMatch: async () =>
        compareSignatures(
          await getSignatures(),
          (await (await this.findReference())?.getSignatures()) ?? [],
        ),
      peer: async () => {
        if ((await this.rank(leg)).doubt !== (await this.findLeastDoubt())) return 'better';
        if (this.absent.length > 0) return 'absent';
        return this.inSync.length > 1 ? 'no-better' : 'none';
      },
      async mount() {
        if (await image.rulesOutMount()) return 'ruled-out';
        return (await probeLeg(legs, path, device)) === undefined ? 'no-content' : 'possible';
      },
      reference: async () => {
        const reference = await this.findReference();
        if (reference === undefined) return 'none';
        const own = await this.rank(leg);
        const other = await this.rank(reference);
        return own.evidence === other.evidence ? 'equal' : 'better';
      },
    });
    const leg: StartingLeg = { state, inspection, image, getSignatures };
    return leg;
  }

  private openImage(leg: ProposedLeg): LegImage {
    const { legs, planned } = this.mirror;
    const openOriginal = ({ path, deviceSectors = 0 }: ProposedLeg): LegImage => {
      const device = legs.getBlockDeviceOrAbsent(path);
      return new LegImage(device, deviceSectors || device.sectors);
    };
    const original = openOriginal(leg);
    if (leg.onDisk === null) return original;
    const donors = planned
      .filter((other) => other !== leg && other.state === 'in-sync')
      .map(openOriginal);
    return createPatchedImage(original.device, leg.onDisk.superblock, () =>
      Promise.resolve(donors),
    );
  }

  private get inSync(): readonly StartingLeg[] {
    return this.present.filter(({ state }) => state === 'in-sync');
  }

  private async findRecency({ image }: StartingLeg): Promise<Recency> {
    if (this.mirror.authoritative.clean) return 'current';
    const readSequence = async (one: LegImage) =>
      (await one.getMetadata()).bitmap?.sequence ?? null;
    const all = await Promise.all(listImages(this.inSync).map(readSequence));
    return assessRecency(await readSequence(image), all);
  }

  private async findCrashEvidence({
    state,
    image,
  }: StartingLeg): Promise<FactValue<'crashEvidence'>> {
    if ((await image.getMetadata()).superblock?.clean !== false) return 'none';
    // A rolled-back leg differs from the others for a known reason.
    const peers = [];
    for (const leg of this.inSync)
      if ((await this.findRecency(leg)) !== 'rolled-back') peers.push(leg);
    if (state !== 'in-sync')
      return (await image.wasMountedApartFrom(listImages(peers), true)) ? 'found' : 'none';
    return image.findCrashEvidence(listImages(peers), !listPaths(this.inSync).some(isLegUri));
  }

  private rank({ inspection }: StartingLeg): Promise<LegRank> {
    return inspection.resolve<LegRank>(rankLeg);
  }

  /** Ranks the legs that could be sources. An adopted leg has no rival. */
  private async rankInSyncLegs(): Promise<readonly (LegRank & { readonly leg: StartingLeg })[]> {
    const ranks = [];
    const { adoptedLeg } = this.mirror;
    const isEligible = ({ inspection }: StartingLeg): boolean =>
      inspection.path === (adoptedLeg ?? inspection.path);
    for (const leg of this.inSync.filter(isEligible))
      ranks.push({ ...(await this.rank(leg)), leg });
    return ranks;
  }

  private async findLeastDoubt(): Promise<LegRank['doubt'] | undefined> {
    const ranks = await this.rankInSyncLegs();
    return DOUBT_ORDER.find((least) => ranks.some(({ doubt }) => doubt === least));
  }

  /** Returns the leg with the best evidence among those that stay in sync and can be probed. */
  private readonly findReference = once(async (): Promise<StartingLeg | undefined> => {
    const ranks = await this.rankInSyncLegs();
    const leastDoubt = await this.findLeastDoubt();
    for (const wanted of EVIDENCE_ORDER.filter((evidence) => evidence !== 'reused')) {
      for (const { leg, doubt, evidence } of ranks) {
        if (doubt !== leastDoubt || evidence !== wanted) continue;
        if ((await leg.getSignatures().catch(() => null)) !== null) return leg;
      }
    }
    return undefined;
  });

  /** If all legs begin alike, only their partitions need a probe. This is the usual case after a crash. */
  private readonly areStartsEqual = once(async (): Promise<boolean> => {
    const [first, ...others] = this.present.map(({ image }) => image.device);
    if (first === undefined) return true;
    const results = others.map((other) => haveEqualHeads(first, other).catch(() => false));
    return (await Promise.all(results)).every(Boolean);
  });

  private async toError(reason: string, refused: readonly StartingLeg[]): Promise<ControlError> {
    const reference = reason === 'ambiguous' ? await this.findReference() : undefined;
    const all = reference === undefined ? refused : [reference, ...refused];
    const paths = listPaths(all);
    if (reason === 'modified-source') return this.toAdoptionError();
    if (reason === 'stale') {
      const sources = listPaths(this.inSync).join(' or ');
      return new ControlError(
        'would-lose-data',
        `cannot adopt ${paths.join()}, because it is not in sync. Adopt ${sources} instead`,
      );
    }
    if (reason === 'unchecked') {
      return new ControlError(
        'would-lose-data',
        `${paths.join(' and ')} may have been modified, and ${this.absent.join(' and ')} ` +
          'is absent. Connect the absent leg. To start without it, run: ' +
          `dmio assemble ${paths.map(shellQuote).join(' ')}`,
      );
    }
    const contents = (await Promise.all(all.map((leg) => describeLeg(leg, all)))).join(', ');
    return new ControlError(
      'would-lose-data',
      reason === 'no-source'
        ? `no in-sync leg holds the mirror's data any longer: ${contents}. To ` +
            'mirror that content instead, run dmio zero-superblock on each leg, and then dmio create --from'
        : `the legs have different contents: ${contents}. Start the mirror from the leg ` +
            `that has its data: ${paths.map((path) => `dmio assemble ${shellQuote(path)}`).join(', or ')}`,
    );
  }

  /** Returns the error for a mirror of which every in-sync leg was changed. It suggests one that lost nothing. */
  private async toAdoptionError(): Promise<ControlError> {
    const ranks = await this.rankInSyncLegs();
    const changed = listPaths(this.inSync);
    const [chosen = ''] = [
      ...listPaths(ranks.flatMap(({ doubt, leg }) => (doubt === 'modified' ? [leg] : []))),
      ...changed,
    ];
    const words = ['dmio', 'assemble', ...listPaths(this.present), '--adopt', chosen];
    const sentences = [
      `every available in-sync leg (${changed.join(', ')}) was changed outside dmiod, for example by a mount`,
    ];
    if (this.absent.length > 0)
      sentences.push(
        `If ${this.absent.join(' or ')} is unchanged, connect it, which discards those changes`,
      );
    const snapshots = this.mirror.authoritative.originSectors > 0 ? ' and drops all snapshots' : '';
    sentences.push(
      `Adopting one leg keeps its content, even where that fails the checksums, but overwrites the other legs${snapshots}`,
    );
    if (this.mirror.authoritative.isZeroing)
      sentences.push(
        "The zeroing had not finished, so unused space will show that disk's former content",
      );
    const command = words.map(shellQuote).join(' ');
    const advice = advise(sentences.join('. '), `To adopt ${chosen}`, command);
    return new ControlError('would-lose-data', formatAdvice(advice), {
      code: 'all-legs-modified',
      legs: changed,
      advice,
    });
  }
}

function listPaths(legs: readonly StartingLeg[]): string[] {
  return legs.map(({ inspection }) => inspection.path);
}

function listImages(legs: readonly StartingLeg[]): LegImage[] {
  return legs.map(({ image }) => image);
}

/** Returns the probes that compare a leg with what the mirror left there. */
function createWriteProbes(
  { legs, record, authoritative }: StartingMirror,
  { path, onDisk }: ProposedLeg,
  image: LegImage,
): Probes {
  const stamps = Object.values(record?.left ?? {});
  // A read-only mirror also stamps the legs that it has found modified, because it cannot resync them.
  // Its stamps can therefore reveal a later write, but cannot prove that a leg is intact.
  const proofs = legs.isReadOnly ? [] : stamps;
  const digests = proofs.flatMap(({ content }) => content ?? []);
  const open = legs.devices.get(path);
  const { device } = image;
  const getHead = once(() => examineHead(image, digests));
  return {
    async stamp() {
      const current = open && (await readLegIdentity(open).catch(() => undefined));
      // Look up the stamp by key instead of by path, because the legs may have swapped paths.
      const stamp = stamps.find(({ key }) => key === current?.key);
      if (stamp !== undefined && stamp.written !== current?.written) return 'changed';
      if (legs.isReadOnly) return 'none';
      return stamp === undefined ? classifyStamp(record?.left?.[path]) : 'same';
    },
    head: async () => (await getHead()).state,
    fstab: () => probeFstab(legs, path, device, record?.left?.[path], onDisk?.superblock),
    async hasRunElsewhere() {
      const isNewer =
        record?.mirror?.seen !== undefined && authoritative.generation > record.mirror.generation;
      // A daemon that runs the mirror always rewrites the superblocks, which are in the tail.
      return isNewer && !(await getHead()).isTailAsLeft ? 'yes' : 'no';
    },
    async tag() {
      // An export has no stamps, so only its head can show a change.
      if (!(open instanceof FileDevice)) return 'as-left';
      const tag = await checkContentTag(open, device).catch(() => 'untagged');
      if (tag === 'other') {
        // blkid finds no UUID either if the sector that holds it is unreadable.
        await probeLeg(legs, path, device).catch(() => undefined);
        return image.readErrors.length === 0 ? 'reused' : 'none';
      }
      // The tag does not cover partitions.
      if (tag === 'same' && !(await hasPartitions(device).catch(() => true))) return 'as-left';
      return (await isAsLeft(open, proofs, device)) ? 'as-left' : 'none';
    },
  };
}

/** Describes what distinguishes a leg from the other legs in `all`. */
async function describeLeg(leg: StartingLeg, all: readonly StartingLeg[]): Promise<string> {
  const list = ({ getSignatures }: StartingLeg) => getSignatures().catch(() => []);
  const others = await Promise.all(all.filter((other) => other !== leg).map(list));
  const signatures = await list(leg);
  const shown = findForeignSignature(signatures, others.flat()) ?? signatures[0];
  const { path } = leg.inspection;
  return shown === undefined
    ? `${path} has a wiped start`
    : `${path} contains ${shown.description}`;
}
