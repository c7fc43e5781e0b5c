/**
 * The size rule for a new mirror: when a leg's data is kept, the device is never smaller than the
 * filesystem, partition table or volume on that leg. If the content is recognized but its size
 * cannot be determined, the content is assumed to fill the leg.
 *
 * A device can be smaller than a leg because of an explicit size, a smaller second leg, or metadata
 * at the end of the leg. The rule is the same for all three, and neither `--force` nor `--size`
 * overrides it.
 *
 * The exception is a leg without a known signature, whose data may be left over from earlier use.
 * An explicit size may cut off such data. Without an explicit size, the part that is cut off has to
 * be zeros.
 */
import { sectorsToBytes, sectorsCeil, sectorsFloor } from '../../../core/base/units.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { canHoldMirror } from '../../../core/mirror/format/layout.ts';
import { getImageSectors } from '../../../core/mirror/format/superblock.ts';
import { FileDevice } from '../../fsio/file-device.ts';
import { probeContent, type Content } from '../../legs/probe.ts';
import { readNonZeroChunks } from '../../legs/sector-io.ts';
import { describeError } from '../../os/system-error.ts';
import { getCapabilities } from '../../table/metadata.ts';
import type { MirrorSpec } from '../../table/spec.ts';
import type { LegWithMetadata } from '../checks/foreign-metadata.ts';
import type { Creation } from '../metadata/mode.ts';
import { formatOption, type DeviceRequest } from './spec.ts';

/**
 * The part of a leg beyond the end of the device can have terabytes, so only this much at each end
 * of that part is checked for zeros. 16 MiB is enough to cover the area that a bitmap of the
 * default size overwrites.
 */
const ZERO_CHECK_SECTORS = sectorsFloor(16 * 2 ** 20);

interface NewMirror {
  readonly request: DeviceRequest;
  /** The spec of the mirror. `spec.sectors` is the size of the device. */
  readonly spec: MirrorSpec;
  /**
   * The legs that existed before this command. A file that the command creates is empty, and can
   * have any size.
   */
  readonly devices: ReadonlyMap<string, BlockDevice>;
}

/**
 * Throws if the mirror that `spec` describes would truncate the data on a leg whose data is kept:
 * the first leg, or every leg if they are declared to be in sync. Legs that were just created or
 * are mapped at a nonzero offset are not checked. Writes nothing.
 * @throws ControlError with code `would-lose-data`
 */
export async function refuseTruncation(creation: Creation, spec: MirrorSpec): Promise<void> {
  const { request, legs, marked } = creation;
  const paths = spec.legs.map(({ path }) => path);
  const devices = legs.getBlockDevices(paths.filter((path) => !legs.created.includes(path)));
  const mirror = { request, spec, devices };
  const keepsAll = request.assumeClean || spec.sync === 'nosync';
  for (const { path, startSector } of keepsAll ? spec.legs : spec.legs.slice(0, 1)) {
    const device = devices.get(path);
    // Skip a leg that is used in full, or that is used from an offset, because the signature at the
    // start of the leg does not describe the part at that offset.
    if (device === undefined || startSector !== 0 || device.sectors <= spec.sectors) continue;
    const metadata = marked.find((leg) => leg.path === path)?.metadata;
    const problem = await findTruncation(mirror, path, device, metadata);
    if (problem !== undefined) throw new ControlError('would-lose-data', `leg ${path} ${problem}`);
  }
}

/**
 * Probes one leg for data beyond the end of the device. Returns undefined if all data fits, and
 * otherwise the part of the error message that follows "leg PATH". If the leg cannot be probed, the
 * whole leg counts as data.
 */
async function findTruncation(
  mirror: NewMirror,
  path: string,
  device: BlockDevice,
  metadata: LegWithMetadata['metadata'] | undefined,
): Promise<string | undefined> {
  const { request, spec } = mirror;
  // `whole` is the size to assume for content of unknown size. On a leg of an earlier mirror, that
  // size excludes the snapshot store and the metadata.
  const former = metadata?.kind === 'superblock' ? metadata.superblock : null;
  const whole = getImageSectors(former?.dataSectors ?? device.sectors, former);
  const refusal = (finding: string, needed: number, alternatives: string): string | undefined =>
    needed <= spec.sectors
      ? undefined
      : `${finding}, but the device would have only ${sectorsToBytes(spec.sectors)} bytes. ` +
        `To keep the data, ${describeEnlarging(mirror, needed)}${alternatives}`;
  const assumed = `so all ${sectorsToBytes(whole)} bytes of the leg are assumed to be in use`;
  try {
    const content = await probeContent(device);
    if (content !== undefined) {
      const { description, extent } = content;
      const alternatives = describeAlternatives(content, path, spec.sectors);
      return extent === undefined
        ? refusal(`contains ${description} of unknown size, ${assumed}`, whole, alternatives)
        : refusal(
            `contains ${description} of ${extent.endBytes} bytes`,
            Math.min(sectorsCeil(extent.endBytes), device.sectors),
            alternatives,
          );
    }
    const isSizeExplicit = request.sizeBytes !== undefined || request.table !== undefined;
    // Skip the search for unidentified data at the end of the leg if the user specified the size,
    // or if the leg has damaged metadata of an earlier mirror, which would be mistaken for data.
    if (isSizeExplicit || metadata?.kind === 'invalid') return undefined;
    const ends = { startSectors: ZERO_CHECK_SECTORS, endSectors: ZERO_CHECK_SECTORS };
    if ((await readNonZeroChunks(device, spec.sectors, whole, ends)).length === 0) return undefined;
    const discard =
      '. If the data at the end of the leg is not needed, specify the device size explicitly';
    return refusal(`contains unidentified data, ${assumed}`, whole, discard);
  } catch (error) {
    return refusal(
      `cannot be checked for existing data (${describeError(error)}), ${assumed}`,
      whole,
      '',
    );
  }
}

/**
 * Returns advice that lists every change needed for a device of `sectors`, so that the next command
 * succeeds at the first try.
 */
function describeEnlarging({ request, spec, devices }: NewMirror, sectors: number): string {
  const bytes = sectorsToBytes(sectors);
  const steps: string[] = [];
  if (request.sizeBytes !== undefined || request.table !== undefined) {
    steps.push(`specify a size of at least ${bytes} bytes`);
  }
  const small = [...devices].filter(([, leg]) => leg.sectors < sectors).map(([path]) => path);
  if (small.length > 0) steps.push(`enlarge ${small.join(', ')} to at least ${bytes} bytes`);
  // Suggest external metadata if no other step applies, or if a leg has no space for the metadata.
  // A file always has space, because it can grow.
  const geometry = { dataSectors: sectors, regionSectors: spec.regionSectors };
  const hasNoSpace = (leg: BlockDevice): boolean =>
    !(leg instanceof FileDevice && leg.canExtend) && !canHoldMirror(leg.sectors, geometry);
  if (
    steps.length === 0 ||
    (getCapabilities(spec.metadata).isOnLegs && [...devices.values()].some(hasNoSpace))
  ) {
    steps.push(`use external metadata (${formatOption(request, 'metadata', 'external:DIR')})`);
  }
  return steps.join(' and ');
}

/**
 * Returns advice on shrinking the content to `sectors` or discarding it. Shrinking is offered only
 * if there is a known tool that reduces the size recorded in the content's own header, because
 * otherwise this check would refuse the leg again.
 */
function describeAlternatives({ extent }: Content, path: string, sectors: number): string {
  const bytes = sectorsToBytes(sectors);
  const isLocal = !isLegUri(path);
  const tool = extent?.shrinkWith;
  const command =
    tool === 'resize2fs' && isLocal
      ? `e2fsck -f ${shellQuote(path)} && resize2fs ${shellQuote(path)} ${Math.floor(bytes / 1024)}K`
      : tool;
  const what = tool === 'fdisk' ? 'the last partition and its filesystem' : 'the filesystem';
  const shrink = command === undefined ? '' : `, or first shrink ${what} (${command})`;
  const wipe = isLocal
    ? `run: wipefs -a ${shellQuote(path)}`
    : 'run wipefs -a on the underlying device';
  return `${shrink}. To discard the data instead, ${wipe}`;
}
