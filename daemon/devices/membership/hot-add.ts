/**
 * Adds a leg to a running mirror. The same steps apply to a new leg, a re-added leg, and a leg that is
 * re-added under a new path:
 *
 * 1. Open and lock the leg.
 * 2. Let `decideLeg` choose a bitmap resync, a full resync or a refusal (legs/inspect/added-leg.ts).
 * 3. Choose the layout. Extend a leg file if the metadata needs space, or if the snapshot store has
 *    grown without the leg.
 * 4. Take the leg from any previous user: make a remote leg's NBD server reject other hosts, and erase
 *    other mirrors' metadata. Give a disk its label.
 * 5. List the leg in this device's record, and pass the leg to the mirror.
 *
 * Steps 1 and 2 do not change the content of an existing leg. `LegManager` runs only
 * one change at a time.
 */
import { randomUUID } from 'node:crypto';
import { assert } from '../../../core/base/assert.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isPeerLeg } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { Superblock } from '../../../core/mirror/format/superblock.ts';
import { isActiveState } from '../../../core/mirror/legs/leg.ts';
import { reprobeLegs } from '../../nbd/attach/udev.ts';
import {
  type AcceptedLeg,
  type RunningMirror,
  decideNewLeg,
  decideReturningLeg,
} from '../../legs/inspect/added-leg.ts';
import type { AddInitiator } from '../../legs/inspect/decide.ts';
import {
  findLegsWithMetadata,
  type LegWithMetadata,
  readOneLegMetadata,
} from '../../legs/inspect/superblocks.ts';
import { sightDisk } from '../../legs/find-disk.ts';
import { withdrawChecksums, writeNewLabel, eraseLegMetadata } from '../../legs/metadata-io.ts';
import { preallocateLegs } from '../../legs/preallocate.ts';
import { requirePrivateLeg, restrictLegFiles } from '../../legs/private-legs.ts';
import { extendForMetadata } from '../../legs/reserve-metadata.ts';
import { RemoteLeg } from '../../nbd/remote/leg.ts';
import type { DetachedRemoteState, LegInfo } from '../../engine/running-device/rpc-legs.ts';
import { requireMirrorStatus, type LegContext } from './context.ts';
import { type DetachedLeg, LegDetacher } from './detached-legs.ts';
import { checkNoOwnHolds } from './diverged-holds.ts';
import { extendReturningLeg } from './missed-growth.ts';
import type { ExternalWriteDetector } from './write-detector.ts';
import { isDiskGone } from '../../host/files/block-device-info.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import { getWholeDevice } from '../../../core/block/offset-device.ts';
import { chooseDataOffset } from '../../legs/label.ts';
import type { MirrorSpec } from '../../state/spec/spec.ts';
import { markAsModified, wasLeftOut } from '../../legs/inspect/write-stamps.ts';

export interface AddLegRequest {
  readonly path: string;
  readonly initiator: AddInitiator;
  readonly create: boolean;
  /** True to rewrite a plain disk with a label, although it still has the leg's superblock. */
  readonly relabels?: boolean;
  /**
   * `re-add` re-adds the inactive leg that has this path. `moved` means
   * that no leg has this path, but the device there may be an inactive leg whose path has changed.
   * An options object adds a new leg.
   */
  readonly mode: 're-add' | 'moved' | NewLegOptions;
}

interface NewLegOptions {
  readonly writeMostly: boolean;
  /** The mirror's name for the leg to remove once the new leg is in sync, or null. */
  readonly replaces: string | null;
}

/** A device that may be added. `leg` is the mirror's name for the leg, or null for a new leg. */
type ValidatedLeg = AcceptedLeg & { readonly leg: string | null };

/**
 * The mirror accepted the leg but could not store the change in the metadata. The leg must stay
 * open until the mirror releases it.
 */
export class LegNotPersistedError extends ControlError {}

/** Adds and re-adds the legs of one mirror. */
export class LegHotAdder {
  private readonly context: LegContext;
  private readonly externalWrites: ExternalWriteDetector;
  private readonly detachedLegs: LegDetacher;
  private readonly isAwaited: () => boolean;

  /** @param isAwaited returns true if another change or a stop waits for the addition to end */
  constructor(
    context: LegContext,
    externalWrites: ExternalWriteDetector,
    isAwaited: () => boolean,
  ) {
    this.isAwaited = isAwaited;
    this.context = context;
    this.externalWrites = externalWrites;
    this.detachedLegs = new LegDetacher(context);
  }

  /**
   * Opens, validates and adds a leg, and returns the leg's new state. A re-add first closes the
   * leg's old descriptor or connection. On failure, closes the leg and deletes a newly created leg
   * file, except after a LegNotPersistedError.
   * @throws ControlError with code `no-leg`, `bad-leg`, `busy`, `exists`, `would-lose-data`,
   *   `taken-over` or `io`; LegNotPersistedError
   */
  async hotAdd(request: AddLegRequest): Promise<LegInfo> {
    const { currentLegs } = this.context;
    const { path } = request;
    await this.checkHasSource(path);
    const savedKey = currentLegs.keys.get(path);
    const detachedLeg =
      request.mode === 're-add' ? await this.detachedLegs.detachAndClose(path) : null;
    await this.open(request, detachedLeg?.remoteState);
    try {
      return await this.commit(request, await this.validate(request, detachedLeg));
    } catch (error) {
      if (error instanceof LegNotPersistedError) throw error;
      await currentLegs.rollBackOne(path);
      // If the device is refused, restore the saved key, so that the record still identifies the
      // original leg and not the refused device.
      currentLegs.setKey(path, savedKey);
      throw error;
    }
  }

  /** An addition can erase the leg's superblock, and without a source the leg may be the last copy. */
  private async checkHasSource(path: string): Promise<void> {
    const { runner, currentLegs } = this.context;
    const legs = (await runner.call('get-leg-states', null))?.legs ?? [];
    const sources = legs.flatMap((leg) => (leg.state === 'in-sync' ? leg.path : []));
    const devices = sources.map((leg) => currentLegs.devices.get(leg));
    if (
      devices.length > 0 &&
      devices.every((device) => device instanceof FileDevice && isDiskGone(device.storage))
    )
      throw new ControlError(
        'busy',
        `cannot add leg ${path}: every in-sync disk has been disconnected. First reconnect ${sources.join(' or ')}`,
      );
  }

  private async open(
    { path, create, mode }: AddLegRequest,
    detached?: DetachedRemoteState,
  ): Promise<void> {
    const { currentLegs } = this.context;
    const { spec } = await requireMirrorStatus(this.context);
    const sectors = spec.sectors;
    const createBytes = create ? sectorsToBytes(sectors) : undefined;
    const createHint = mode === 'moved' ? '' : 'to create it, use --create';
    await currentLegs.openAdditional(
      path,
      { kind: 'require-all', createBytes, createHint },
      detached,
    );
  }

  /**
   * Performs step 2. For a moved leg, also detaches and closes the leg at its old path.
   * @param known what was known about a re-added leg before closing, or null for a new or moved leg
   */
  private async validate(
    { path, initiator, mode }: AddLegRequest,
    known: DetachedLeg | null,
  ): Promise<ValidatedLeg> {
    const { context } = this;
    const mirror = describeMirror(context, this.isAwaited);
    // Only an unforced re-add may displace a connected owner. The decision then shows that the leg is
    // this mirror's own, and the owner is the host that served the mirror before a failover.
    if (initiator === 'force' || typeof mode === 'object')
      context.currentLegs.checkNotInUse([path]);
    if (typeof mode === 'object') {
      const marked = await findLegsWithMetadata(context.currentLegs, [path], new Map());
      await checkNotAlias(context, path, marked);
      return {
        ...(await decideNewLeg(mirror, path, initiator, marked)),
        leg: null,
      };
    }
    const former =
      known ?? (await this.detachedLegs.detachAndClose(await identifyMovedLeg(context, path)));
    return { ...(await decideReturningLeg(mirror, path, initiator, former)), leg: former.leg };
  }

  /**
   * Performs steps 3 to 5. The mirror's own checks (`check-leg`) run before anything on the leg is
   * overwritten.
   */
  private async commit(request: AddLegRequest, accepted: ValidatedLeg): Promise<LegInfo> {
    const { runner, currentLegs, legList } = this.context;
    const { path, initiator, mode } = request;
    const { spec } = await requireMirrorStatus(this.context);
    const validated = this.chooseLayout(request, accepted, spec);
    const { leg, metadata, oldMetadata } = validated;
    if (initiator === 'force') await checkNoOwnHolds(this.context, path);
    // Extend a new or replaced file to hold the metadata, because the file may be exactly as large
    // as the data.
    if (metadata.kind === 'none') await extendForMetadata(currentLegs, path, spec, false);
    if (leg !== null && validated.isReplacement !== true)
      await extendReturningLeg(this.context, path, spec, metadata);
    const block = currentLegs.getBlockDevice(path);
    assert(block !== undefined, 'the new leg is not open');
    const { name, sectors, limits } = block;
    const device = { name, sectors, limits, isDisk: currentLegs.isDisk(path) };
    const replaces = typeof mode === 'object' ? mode.replaces : null;
    const isNewDevice = leg === null || validated.isReplacement === true;
    const command = isNewDevice ? formatCommand(this.context.name, request, leg ?? replaces) : null;
    await runner.call('check-leg', { leg, replaces, device, command });
    if (isNewDevice) await requirePrivateLeg(currentLegs, path);
    else await restrictLegFiles(currentLegs, [path]);
    // The record has to list a new leg, so try it before anything on the leg is erased.
    if (leg === null) await this.context.recordWriter.commit();
    if (this.context.preallocates && validated.kind !== 'bitmap-resync')
      await preallocateLegs(currentLegs, [path]);
    await this.claim(path, leg === null || initiator === 'force');
    await currentLegs.allowWrites([path]);
    await eraseLegMetadata(oldMetadata);
    const isOverwritten = metadata.kind === 'none';
    // The resync starts at once, and must not shift the data below a filesystem that others can still find.
    if (isOverwritten) await writeNewLabel(block);
    const open = currentLegs.devices.get(path);
    if (isOverwritten && open instanceof RemoteLeg) open.forgetFingerprints();
    try {
      const info = await this.attachToMirror(request, validated, getWholeDevice(block).sectors);
      await legList.refresh();
      await reprobeLegs([currentLegs.devices.get(path)]);
      return info;
    } catch (error) {
      // After a failed add, remove the leg from the device record again, unless the mirror still
      // holds the leg (LegNotPersistedError). Such a leg stays in the record until the mirror
      // releases it.
      if (!(error instanceof LegNotPersistedError)) await legList.refresh();
      throw error;
    }
  }

  /**
   * Gives a disk whose whole content is going to be replaced a label, if there is room. Only a returning leg
   * keeps its superblocks. Any others are erased before the mirror writes data, because a power cut could
   * otherwise leave a superblock that describes the former layout.
   */
  private chooseLayout(
    { path, relabels }: AddLegRequest,
    leg: ValidatedLeg,
    spec: MirrorSpec,
  ): ValidatedLeg {
    const { currentLegs } = this.context;
    const offset = chooseDataOffset(currentLegs, path, spec);
    const gainsLabel = relabels === true && offset > currentLegs.getDataOffset(path);
    const isIntact = leg.isReplacement === false && leg.metadata.kind === 'superblock';
    if (isIntact && !gainsLabel) return { ...leg, oldMetadata: [] };
    currentLegs.setDataOffset(path, offset);
    return { ...leg, kind: 'full-resync', metadata: { kind: 'none' } };
  }

  /**
   * Registers this mirror as the writer of a remote leg on the leg's server, which then rejects
   * writes from the previous host. If that host was still connected and `force` is false, the claim
   * takes effect, but the method throws so that a second attempt validates the leg again.
   * @throws ControlError with code `taken-over`; with code `busy` in the case above
   */
  private async claim(path: string, force: boolean): Promise<void> {
    const { currentLegs } = this.context;
    const device = currentLegs.devices.get(path);
    const owner = device instanceof RemoteLeg ? device.owner : null;
    await currentLegs.claim(path, force);
    if (force || owner?.isConnected !== true || owner.activation === currentLegs.writer.activation)
      return;
    // Refuse the leg if it was just taken over from another connected host. That host may have
    // written to the leg after the probe, so the validation is outdated.
    const message = `leg ${path} was just taken over from host ${owner.host}, which may have written to it`;
    throw new ControlError('busy', `${message}. The next attempt examines it again`);
  }

  private async attachToMirror(
    { path, mode, initiator }: AddLegRequest,
    { leg, kind, metadata, isReplacement = false, hasUnreadableHead = false }: ValidatedLeg,
    sectors: number,
  ): Promise<LegInfo> {
    const { runner, currentLegs, legList } = this.context;
    const device = currentLegs.getHandle(path);
    const dataOffsetSectors = currentLegs.getDataOffset(path);
    if (typeof mode === 'object') {
      const uuid = randomUUID();
      await legList.add({ uuid, path, deviceSectors: sectors });
      return this.awaitAttach(
        path,
        runner.call('add-leg', { ...mode, uuid, device, dataOffsetSectors }),
      );
    }
    assert(leg !== null, 'the leg is neither new nor known');
    if (mode === 'moved' && metadata.kind === 'superblock') {
      const { legUuid: uuid, deviceSectors } = metadata.superblock;
      // The next start finds a disk that udev has linked even under the old name in the record.
      const disk = await sightDisk({ uuid, path: leg, deviceSectors });
      if (disk?.isLinked !== true) await legList.add({ uuid, path, deviceSectors });
    }
    // The checksums remain if they may be the only evidence of an outside write that the operator discards.
    // They also remain on an export, because the I/O thread would take this write for a replaced image.
    const isIntact = kind === 'bitmap-resync' || initiator === 'automatic';
    if (isIntact && !(currentLegs.devices.get(path) instanceof RemoteLeg)) {
      const block = currentLegs.getBlockDeviceOrAbsent(path);
      await withdrawChecksums(block, metadata, Date.now()).catch((error: unknown) => {
        // The failed write may have changed the modification time.
        this.externalWrites.onLegFailed(path);
        throw error;
      });
    }
    const info = await this.awaitAttach(
      path,
      runner.call('re-add-leg', {
        leg,
        device,
        dataOffsetSectors,
        isSame: kind === 'bitmap-resync',
        isReplacement,
        found: metadata,
        hasUnreadableHead,
      }),
    );
    // The mirror sees a re-add, but the incidents of the old disk must not pass to the new one.
    if (isReplacement) this.context.publish({ kind: 'leg-added', leg: path });
    if (mode === 'moved') this.externalWrites.forgetStamp(leg);
    return info;
  }

  /**
   * Hands the connections of a remote leg to the I/O thread, and waits for `call`. The call must
   * already have been sent, because the thread has to know the leg before the connections arrive.
   * An `io` error becomes a LegNotPersistedError.
   */
  private awaitAttach(path: string, call: Promise<LegInfo>): Promise<LegInfo> {
    const { currentLegs } = this.context;
    const device = currentLegs.devices.get(path);
    if (device instanceof RemoteLeg) currentLegs.handOver(device);
    return call.catch((error: unknown) => {
      const isHeldByMirror = error instanceof ControlError && error.code === 'io';
      throw isHeldByMirror ? new LegNotPersistedError(error.code, error.message) : error;
    });
  }
}

/** Returns the command that repeats `request`, in which the device takes the place of the leg `old`. */
function formatCommand(
  name: string,
  { path, initiator, mode }: AddLegRequest,
  old: string | null,
): string {
  const words = old === null ? ['add', name, path] : ['replace', name, old, path];
  if (typeof mode === 'object' && mode.writeMostly) words.push('--write-mostly');
  if (initiator === 'force') words.push('--force');
  return `dmio leg ${words.map(shellQuote).join(' ')}`;
}

function describeMirror(context: LegContext, isAwaited: () => boolean): RunningMirror {
  const { name, runner, currentLegs: legs } = context;
  return {
    name,
    uuid: context.mirrorUuid,
    legs,
    isAwaited,
    async onDiverged(leg) {
      const { waitsFor, reason } = await runner.call('status', null);
      // A volume that waits for the leg has acknowledged no write without it, so only the other host has moved on.
      if (isPeerLeg(leg) && !legs.writer.isEpochFixed && waitsFor.includes(leg))
        legs.reportTakeover(leg, 'the leg has a superblock of that host');
      else if (reason?.code !== 'taken-over') context.publish({ kind: 'split-brain', leg });
    },
    async onOutsideWrite(leg) {
      if (wasLeftOut(legs.writeStamps.get(leg))) return;
      markAsModified(legs, leg);
      context.publish({ kind: 'leg-modified', leg, hasIntactLeg: true });
      await context.recordWriter.save();
    },
    async isBitmapComplete(leg, found) {
      const why = await runner.call('find-full-resync-reason', { leg, found });
      if (why !== null)
        context.environment.log.info({ device: name, leg, why }, 'leg needs a full resync');
      return why === null;
    },
  };
}

/**
 * Returns the mirror's name for the inactive leg whose superblock is found at the unknown `path`.
 * If the mirror still considers that leg active, first makes the mirror rewrite its superblocks,
 * which fails the leg if it has vanished from the old path.
 * @throws ControlError with code `no-leg` if the device is not a leg of this mirror; with code
 *   `would-lose-data` if the device is a copy of an active leg
 */
async function identifyMovedLeg(context: LegContext, path: string): Promise<string> {
  const { name, runner } = context;
  const found = await readOneLegMetadata(context.currentLegs.getBlockDeviceOrAbsent(path));
  const noSuchLeg = new ControlError('no-leg', `device ${name} has no leg ${path}`, {
    code: 'unknown-leg',
    leg: path,
  });
  if (found.kind !== 'superblock') throw noSuchLeg;
  const { mirrorUuid, legUuid } = found.superblock;
  let info = await runner.call('find-leg-by-uuid', { mirrorUuid, legUuid });
  if (info !== null && isActiveState(info.state)) {
    // If the mirror still considers the leg active, rewrite the superblocks. If the leg has
    // vanished from its old path unnoticed, that write makes the mirror mark the leg as failed.
    await runner.call('force-superblock-update', null);
    info = await runner.call('find-leg-by-uuid', { mirrorUuid, legUuid });
  }
  if (info === null) throw noSuchLeg;
  if (!isActiveState(info.state)) return info.leg;
  throw new ControlError(
    'would-lose-data',
    `leg ${path} is a copy of leg ${info.leg}, which is ${info.state} in ${name}. To ` +
      `overwrite it and add it as a new leg, run: dmio leg add ${shellQuote(name)} ${shellQuote(path)} --force`,
  );
}

/**
 * Refuses a path that is another name for an active leg, as when a server offers one under
 * two names. A mere copy of the leg has the same UUIDs. To tell the two apart, this function makes
 * the mirror rewrite its superblocks with a higher sequence number, which an alias then shows and a
 * copy does not.
 * @param marked the metadata found at `path`
 * @throws ControlError with code `exists`
 */
async function checkNotAlias(
  { name, runner, currentLegs }: LegContext,
  path: string,
  marked: readonly LegWithMetadata[],
): Promise<void> {
  const superblock = firstSuperblock(marked);
  if (superblock === null) return;
  const { mirrorUuid, legUuid, sequence } = superblock;
  const knownLeg = await runner.call('find-leg-by-uuid', { mirrorUuid, legUuid });
  if (knownLeg === null || !isActiveState(knownLeg.state)) return;
  await runner.call('force-superblock-update', null);
  if (firstSuperblock(await findLegsWithMetadata(currentLegs, [path]))?.sequence === sequence)
    return;
  throw new ControlError(
    'exists',
    `${path} is another path to leg ${knownLeg.leg}, which is already part of ${name}`,
  );
}

function firstSuperblock([first]: readonly LegWithMetadata[]): Superblock | null {
  return first?.metadata.kind === 'superblock' ? first.metadata.superblock : null;
}
