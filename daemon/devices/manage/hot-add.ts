/**
 * The one way into a mirror that runs: for a leg that is new, comes back, or is found under another name.
 *
 *   obstacle -> open, lock -> who is it? (probe.ts) -> resync-decision.ts -> content, if it is overwritten -> room for
 *   metadata -> its server and older records give it up -> device file -> the set takes it
 *
 * A refusal leaves all as it was. One at a time: `LegManager` sees to that.
 */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';

import { assert } from '../../../core/base/assert.ts';
import { sectorsToBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import { isLegUri, parseStackedDeviceName } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { LegMetadata } from '../../../core/mirror/format/superblock.ts';
import { checkNoSignature, checkContentMatches } from '../../legs/content.ts';
import { eraseLegMetadata } from '../../legs/metadata.ts';
import { StackedLeg } from '../../legs/stack.ts';
import type { DetachedRemoteState, LegInfo } from '../../runtime/rpc-legs.ts';
import { createLegProxy } from '../../runtime/leg-proxy.ts';
import { parseNonNativeMirror } from '../../table/print.ts';
import { RemoteLeg } from '../../remote/leg.ts';
import { LEG_DRAIN_TIMEOUT_MS, LegDetacher, type DetachedLeg } from './detached-legs.ts';
import { identifyMovedLeg, checkNotAlias, probeLeg } from './probe.ts';
import { decideResync, OVERWRITE_HINT, type AddInitiator } from './resync-decision.ts';
import {
  findLegsWithMetadata,
  checkNoForeignMetadata,
  findForeignMetadata,
  type LegWithMetadata,
} from '../checks/foreign-metadata.ts';
import { requireMirrorStatus, type LegContext } from './context.ts';
import { extendNewLegForMetadata } from '../create/reserve-metadata.ts';
import type { ExternalWriteDetector } from '../checks/external-writes.ts';
import type { LegKey } from '../../state/leg-keys.ts';

export interface AddLegRequest {
  readonly path: string;
  readonly initiator: AddInitiator;
  /** A leg file that is not there is made. */
  readonly create: boolean;
  /** `back`: a leg that is out has this path. `moved`: none has, but what is there may be one. */
  readonly mode: 'back' | 'moved' | NewLegOptions;
}

interface NewLegOptions {
  readonly writeMostly: boolean;
  /** As the set calls the leg that leaves when this one is in sync. */
  readonly replaces: string | null;
}

/** What is at the path, and may be taken. */
interface ValidatedLeg {
  /** As the set calls it; null: it is new. */
  readonly leg: string | null;
  /** It lacks only what it has missed, unless the set finds otherwise by `found`. */
  readonly canBitmapResync: boolean;
  /** Null: it is new, or legs of this mirror carry no metadata. */
  readonly metadata: LegMetadata | null;
  /** Metadata of another set, to be erased. */
  readonly foreignMetadata: readonly LegWithMetadata[];
}

/** The record could not be written: the set has the device, and gives it back when it may be closed. */
export class LegNotPersistedError extends ControlError {}

export class LegHotAdder {
  private readonly context: LegContext;
  private readonly externalWrites: ExternalWriteDetector;
  private readonly detachedLegs: LegDetacher;
  private readonly findBlocker: (path: string) => Promise<string | null>;

  /** `findBlocker`: what an operator has to do first; null: nothing. */
  constructor(
    context: LegContext,
    externalWrites: ExternalWriteDetector,
    findBlocker: LegHotAdder['findBlocker'],
  ) {
    this.context = context;
    this.externalWrites = externalWrites;
    this.detachedLegs = new LegDetacher(context, externalWrites);
    this.findBlocker = findBlocker;
  }

  /** @throws ControlError no-leg, bad-leg, busy, exists, would-lose-data, taken-over, io; LegNotPersistedError */
  async hotAdd(request: AddLegRequest): Promise<LegInfo> {
    const { getCurrentLegs } = this.context;
    const { path } = request;
    const blocker = await this.findBlocker(path);
    if (blocker !== null) throw new ControlError('busy', blocker);
    const savedKeys = new Map(getCurrentLegs.keys);
    const detachedLeg =
      request.mode === 'back' ? await this.detachedLegs.detachAndClose(path) : null;
    // A device of this daemon is not let go while it is out.
    const isStacked = getCurrentLegs.stacked.has(path);
    if (!isStacked) await this.open(request, detachedLeg?.remoteState);
    try {
      return await this.commit(
        request,
        await withProbeTimeout(path, this.validate(request, detachedLeg)),
      );
    } catch (error) {
      if (error instanceof LegNotPersistedError) throw error;
      if (!isStacked) await getCurrentLegs.rollBackOne(path);
      // What was refused is not the leg: the record goes on knowing the one that was there.
      getCurrentLegs.keys.clear();
      for (const [leg, key] of savedKeys) getCurrentLegs.keys.set(leg, key);
      throw error;
    }
  }

  private async open(
    { path, create, mode }: AddLegRequest,
    detached?: DetachedRemoteState,
  ): Promise<void> {
    const { name, getCurrentLegs, stack, environment } = this.context;
    if (parseStackedDeviceName(path) !== undefined) {
      getCurrentLegs.addStacked(await StackedLeg.acquireForRunning(path, this.context, stack));
      return;
    }
    const { tableLines, sizeBytes } = await requireMirrorStatus(this.context);
    const tableLeg = parseNonNativeMirror(tableLines)?.legs.find((leg) => leg.path === path);
    await getCurrentLegs.openAdditional(path, {
      ...environment,
      upper: name,
      stack: null,
      readOnly: false,
      createBytes: create ? sectorsToBytes(tableLeg?.startSector ?? 0) + sizeBytes : null,
      createHint: mode === 'moved' ? '' : 'to create it, use --create',
      mayBeMissing: false,
      ...detached,
    });
  }

  /** Writes nothing to the leg. */
  private async validate(
    { path, initiator, mode }: AddLegRequest,
    known: DetachedLeg | null,
  ): Promise<ValidatedLeg> {
    const { context } = this;
    const force = initiator === 'force';
    if (typeof mode === 'object') {
      const foreignMetadata = await findLegsWithMetadata(context.getCurrentLegs, [path]);
      await checkNotAlias(context, path, foreignMetadata);
      if (!force) checkNoForeignMetadata(foreignMetadata, [], OVERWRITE_HINT);
      if (!force) await checkNoSignature(context.getCurrentLegs, [path], OVERWRITE_HINT);
      return { leg: null, canBitmapResync: false, metadata: null, foreignMetadata };
    }
    const detachedLeg =
      known ?? (await this.detachedLegs.detachAndClose(await identifyMovedLeg(context, path)));
    const probe = await probeLeg(context, path, detachedLeg);
    const { leg, key } = detachedLeg;
    const { trusted: metadata } = probe;
    const decision = decideResync(path, probe, force);
    if (decision === 'same') return { leg, canBitmapResync: true, metadata, foreignMetadata: [] };
    const foreignMetadata =
      metadata === null ? await findForeignMetadata(context, path, await this.findInSyncLeg()) : [];
    if (!force) checkNoForeignMetadata(foreignMetadata, [], OVERWRITE_HINT);
    if (!force) await this.checkContent(path, key);
    if (decision !== 'changed' && initiator === 'itself')
      throw needsOperatorError(context.name, path, decision);
    return { leg, canBitmapResync: false, metadata, foreignMetadata };
  }

  /** The leg in sync that one that comes back is held against. */
  private async findInSyncLeg(): Promise<string | undefined> {
    const { legs } = await requireMirrorStatus(this.context);
    return legs.find(({ state }) => state === 'in-sync')?.leg;
  }

  /** `was`: the leg's key before it was opened again. @throws ControlError would-lose-data */
  private async checkContent(path: string, previousKey: LegKey): Promise<void> {
    const { name, runner, getCurrentLegs } = this.context;
    const inSyncLeg = await this.findInSyncLeg();
    if (inSyncLeg === undefined)
      throw new ControlError('busy', `device ${name} currently has no in-sync leg`);
    const device = getCurrentLegs.getBlockDevice(inSyncLeg);
    assert(device !== undefined, 'an in-sync leg is not open');
    const reference = createLegProxy(runner, inSyncLeg, device);
    // People name exports, so the name tells; the kernel numbers disks anew: that of one without a key does not.
    const isSameDevice =
      isLegUri(path) || (previousKey !== '' && previousKey === getCurrentLegs.keys.get(path));
    await checkContentMatches(getCurrentLegs, path, reference, {
      isSameDevice,
      remedy: OVERWRITE_HINT,
    });
  }

  /** From here on the leg is changed: first all that the set could refuse. */
  private async commit(request: AddLegRequest, validated: ValidatedLeg): Promise<LegInfo> {
    const { runner, getCurrentLegs, transferOwnership, legList } = this.context;
    const { path, initiator, mode } = request;
    const { leg, metadata, foreignMetadata } = validated;
    // A new file in the place of the leg's may be as long as the device, and no longer.
    if (leg === null || metadata?.kind === 'none') {
      await extendNewLegForMetadata(await requireMirrorStatus(this.context), getCurrentLegs, path);
    }
    const block = getCurrentLegs.getBlockDevice(path);
    assert(block !== undefined, 'the new leg is not open');
    const device = { name: block.name, sectors: block.sectors, limits: block.limits };
    const replaces = typeof mode === 'object' ? mode.replaces : null;
    await runner.call('check-leg', { leg, replaces, device });
    await this.claim(path, leg === null || initiator === 'force');
    await eraseLegMetadata(foreignMetadata);
    await transferOwnership(new Map([[path, getCurrentLegs.keys.get(path) ?? '']]));
    try {
      const info = await this.attachToMirror(request, validated, block.sectors);
      await legList?.refresh();
      return info;
    } catch (error) {
      // One that the set has stays listed until it is given back.
      if (!(error instanceof LegNotPersistedError)) await legList?.refresh();
      throw error;
    }
  }

  /** @throws ControlError taken-over, busy */
  private async claim(path: string, force: boolean): Promise<void> {
    const { getCurrentLegs } = this.context;
    const device = getCurrentLegs.devices.get(path);
    const owner = device instanceof RemoteLeg ? device.owner : null;
    await getCurrentLegs.claim(path, force);
    if (force || owner?.isConnected !== true || owner.id === getCurrentLegs.writer.id) return;
    // It may have written there since we looked.
    const message = `leg ${path} was just taken over from host ${owner.host}, which may have written to it`;
    throw new ControlError('busy', `${message}. Run the command again`);
  }

  /** The device file lists it first. */
  private async attachToMirror(
    { path, mode }: AddLegRequest,
    { leg, canBitmapResync, metadata }: ValidatedLeg,
    sectors: number,
  ): Promise<LegInfo> {
    const { runner, getCurrentLegs, legList } = this.context;
    if (typeof mode === 'object') {
      const uuid = randomUUID();
      await this.externalWrites.onLegAdded(path);
      await legList?.add({ uuid, path, startSector: 0, deviceSectors: sectors });
      return this.awaitAttach(
        path,
        runner.call('add-leg', { ...mode, uuid, device: getCurrentLegs.getHandle(path) }),
      );
    }
    assert(leg !== null, 'the leg is neither new nor known');
    if (mode === 'moved' && metadata?.kind === 'superblock') {
      const { legUuid: uuid, deviceSectors } = metadata.superblock;
      await legList?.add({ uuid, path, startSector: 0, deviceSectors });
    }
    const device = getCurrentLegs.stacked.get(path)?.handle ?? getCurrentLegs.getHandle(path);
    const info = await this.awaitAttach(
      path,
      runner.call('re-add-leg', { leg, device, isSame: canBitmapResync, found: metadata }),
    );
    if (mode === 'moved') this.externalWrites.onLegRemoved(leg);
    return info;
  }

  /** The call goes first: a thread must know a remote leg before its connections come. */
  private awaitAttach(path: string, call: Promise<LegInfo>): Promise<LegInfo> {
    const { getCurrentLegs } = this.context;
    const device = getCurrentLegs.devices.get(path);
    if (device instanceof RemoteLeg) getCurrentLegs.handOver(device);
    return call.catch((error: unknown) => {
      const isHeldByMirror = error instanceof ControlError && error.code === 'io';
      throw isHeldByMirror ? new LegNotPersistedError(error.code, error.message) : error;
    });
  }
}

/** A device of this daemon may hold its requests for ever, and whatever else is to change waits for this. */
async function withProbeTimeout(
  path: string,
  validation: Promise<ValidatedLeg>,
): Promise<ValidatedLeg> {
  if (parseStackedDeviceName(path) === undefined) return validation;
  const validated = await Promise.race([
    validation,
    sleep(LEG_DRAIN_TIMEOUT_MS, null, { ref: false }),
  ]);
  if (validated !== null) return validated;
  const message = `leg ${path} has not responded for ${LEG_DRAIN_TIMEOUT_MS / 1000} s`;
  throw new ControlError('busy', `${message}. Try again later`, { code: 'leg-not-ready' });
}

/** What has a leg's name now may be somebody's whose marks nobody here knows. */
function needsOperatorError(
  name: string,
  path: string,
  decision: 'other' | 'unknown',
): ControlError {
  const [device, leg] = [shellQuote(name), shellQuote(path)];
  return new ControlError(
    'would-lose-data',
    `leg ${path} ${decision === 'other' ? 'is not' : 'may not be'} the file or disk that was ` +
      `previously at this path. To overwrite it, run: dmio leg re-add ${device} ${leg} --force. To ` +
      `use another leg instead, run: dmio leg replace ${device} ${leg} NEW`,
  );
}
