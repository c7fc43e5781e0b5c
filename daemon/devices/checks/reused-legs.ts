/**
 * Keeps a starting mirror from overwriting a leg that has been reused for something else.
 *
 * A superblock survives wipefs, and usually mkfs and pvcreate too, so it does not prove that a disk
 * still belongs to the mirror. The rule is that no automatic resync may overwrite a leg whose
 * signature differs from that of the mirror's content. The exception is a leg that is provably as the
 * mirror left it, such as a stale leg of a mirror that has been formatted since. manage/hot-add.ts
 * applies the same rule to a running mirror.
 */
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { checkContentTag } from '../../legs/content-tag.ts';
import { haveEqualHeads, isSameContent } from '../../legs/content.ts';
import { readLegIdentity } from '../../legs/identity.ts';
import { readContentDigests } from '../../legs/modified.ts';
import type { OpenLegs } from '../../legs/open-legs.ts';
import { probeContent, type Content } from '../../legs/probe.ts';
import type { MirrorPlan } from '../../runtime/mirror-plan.ts';
import type { DeviceRecord, WriteStamp } from '../../state/device-record.ts';

interface ExaminedLeg {
  readonly path: string;
  readonly isInSync: boolean;
  readonly content: Content | undefined;
  /** What the write stamps and the content tag say about writes by other programs. */
  readonly evidence: 'unchanged' | 'none' | 'written' | 'reused';
}

/** The order in which in-sync legs are trusted to hold the mirror's content. */
const TRUST_ORDER = ['unchanged', 'none', 'written'] as const;

/**
 * Calls `makePlan`. If the plan includes reused legs, marks them as missing and plans again.
 * @throws ControlError with code `would-lose-data` if it is unclear which leg has the mirror's content
 */
export async function planWithoutReusedLegs(
  legs: OpenLegs,
  record: Pick<DeviceRecord, 'left'> | null,
  makePlan: () => Promise<MirrorPlan>,
): Promise<MirrorPlan> {
  const plan = await makePlan();
  if (legs.isReadOnly) return plan;
  const reused = selectReusedLegs(await examineLegs(legs, plan, Object.values(record?.left ?? {})));
  if (reused.length === 0) return plan;
  for (const leg of reused)
    await legs.markMissing(leg.path, `${describeLeg(leg)} that does not match the mirror's data`);
  await legs.closeStateFile();
  return makePlan();
}

/**
 * Returns true if the write stamps prove that no other program has changed the signature of a leg.
 * A leg that cannot be read yields false.
 * @param reader the view of the leg through which to read
 */
export async function isAsLeft(
  leg: FileDevice,
  stamps: readonly WriteStamp[],
  reader: BlockDevice = leg,
): Promise<boolean> {
  try {
    const now = await readLegIdentity(leg);
    if (stamps.some(({ key, written }) => key === now.key && written === now.written)) return true;
    if (stamps.every(({ content }) => content === undefined)) return false;
    const { head } = await readContentDigests(reader);
    return stamps.some(({ content }) => content?.head === head);
  } catch {
    return false;
  }
}

/**
 * Probes the legs of the plan, unless nothing suggests a reuse. A leg that cannot be probed is
 * omitted, because the mirror handles read errors itself.
 */
async function examineLegs(
  legs: OpenLegs,
  plan: MirrorPlan,
  stamps: readonly WriteStamp[],
): Promise<readonly ExaminedLeg[]> {
  // The signature at the start of a leg with a data offset is not the mirror's.
  const present = plan.legs.filter((leg) => leg.state !== 'missing' && leg.startSector === 0);
  const devices = legs.getBlockDevices(present.map(({ path }) => path));
  const evidence = new Map<string, ExaminedLeg['evidence']>();
  for (const [path, device] of devices)
    evidence.set(path, await findEvidence(legs, path, device, stamps));
  const kinds = [...evidence.values()];
  if (kinds.every((kind) => kind === 'unchanged')) return [];
  if (!kinds.includes('reused') && (await areHeadsEqual([...devices.values()]))) return [];
  const examined: ExaminedLeg[] = [];
  for (const [path, device] of devices) {
    const content = await probeContent(device).catch(() => null);
    const isInSync = present.some((leg) => leg.path === path && leg.state === 'in-sync');
    if (content !== null)
      examined.push({ path, isInSync, content, evidence: evidence.get(path) ?? 'none' });
  }
  return examined;
}

/** An export or a lower device has no stamps, so it counts as unchanged unless a write is known. */
async function findEvidence(
  legs: OpenLegs,
  path: string,
  reader: BlockDevice,
  stamps: readonly WriteStamp[],
): Promise<ExaminedLeg['evidence']> {
  const [device, isWritten] = [legs.devices.get(path), legs.externallyWritten.has(path)];
  if (!(device instanceof FileDevice)) return isWritten ? 'written' : 'unchanged';
  const tag = await checkContentTag(device, reader).catch(() => 'untagged');
  if (tag === 'other') return 'reused';
  if (isWritten) return 'written';
  return tag === 'same' || (await isAsLeft(device, stamps, reader)) ? 'unchanged' : 'none';
}

async function areHeadsEqual([first, ...others]: readonly BlockDevice[]): Promise<boolean> {
  if (first === undefined) return true;
  const results = others.map((other) => haveEqualHeads(first, other).catch(() => false));
  return (await Promise.all(results)).every(Boolean);
}

/** Returns the legs that must be left out, or throws as `planWithoutReusedLegs` describes. */
function selectReusedLegs(legs: readonly ExaminedLeg[]): readonly ExaminedLeg[] {
  const inSync = legs.filter(({ isInSync }) => isInSync);
  const [source] = TRUST_ORDER.flatMap((kind) => inSync.filter((leg) => leg.evidence === kind));
  const reused = legs.filter(({ content, evidence }) => {
    if (evidence === 'reused') return true;
    return evidence !== 'unchanged' && !!content && !isSameContent(content, source?.content);
  });
  if (source === undefined) {
    if (inSync.length === 0) return reused;
    throw new ControlError(
      'would-lose-data',
      `no in-sync leg holds the mirror's data any longer: ${inSync.map(describeLeg).join(', ')}. To ` +
        'mirror that content instead, run dmio zero-superblock on each leg, and then dmio create --from',
    );
  }
  const rivals = reused.filter((leg) => leg.isInSync && leg.evidence === source.evidence);
  // A crash during mkfs can leave the signature on only some of the legs.
  if (source.evidence === 'none' && source.content === undefined)
    return reused.filter((leg) => !rivals.includes(leg));
  if (rivals.length === 0) return reused;
  const all = [source, ...rivals];
  throw new ControlError(
    'would-lose-data',
    `the legs have different contents: ${all.map(describeLeg).join(', ')}. Start the mirror from the leg ` +
      `that has its data: ${all.map(({ path }) => `dmio assemble ${shellQuote(path)}`).join(', or ')}`,
  );
}

function describeLeg({ path, content }: ExaminedLeg): string {
  if (content === undefined) return `${path} has a wiped start`;
  return `${path} contains ${content.description}${content.id ? ` with UUID ${content.id}` : ''}`;
}
