/**
 * Checks that the data directory is on the node's own disk and accepts a synced write, and measures it.
 *
 * The disk may hang, so the agent's pass never waits for it. The pass starts an inspection unless one is
 * running, and reports the result of the last one.
 *
 * A copy of a disk has all the IDs of the original, but misses its later writes. Each probe therefore
 * increments a counter in the file `probe.NODE`, which the agent then publishes in its Lease. For example,
 * node a's disk is cloned at count 100, and node a dies at count 130. Node b boots with the clone, finds 100
 * in `probe.a` and 130 in the Lease of node a, and so does not offer those legs for adoption.
 */
import { randomBytes } from 'node:crypto';
import { constants } from 'node:fs';
import { mkdir, readdir, readFile, stat, statfs, writeFile } from 'node:fs/promises';
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';

import { ignore, isSystemError } from '../../core/base/expected-errors.ts';
import { writeFileAtomic } from '../../daemon/state/atomic-file.ts';
import { GROUP, type DmiodNode, type Volume } from '../api/resources.ts';
import * as rules from '../rules/volume.ts';
import { explainError, log } from '../runtime.ts';
import {
  getLegDir,
  loadLabels,
  withdrawLeg,
  type AgentContext,
  type AgentOptions,
  type Devices,
  type DiskHealth,
} from './volume.ts';
import { toSpace } from '../../daemon/host/os/space.ts';
import { toProbeFileName } from '../api/names.ts';

const PROBE_INTERVAL_MS = 4000;
const PROBE_BYTES = 4096;
/** The random part of the disk's ID follows, so that a Lease also remembers a disk that has moved on. */
const COUNT_ANNOTATION = `${GROUP}/probes-`;
/** The space is reported after it has changed by this fraction, because each report reaches all nodes. */
const SPACE_STEP = 0.01;
/** This fraction is never promised. By default, the kubelet evicts pods if less than 15% is free. */
const RESERVE = 0.2;
const FULL_BELOW_BYTES = 8 * rules.MIB;
export const MAX_REPORTED_NAMES = 20;

type NodeStatus = DmiodNode['status'];

export interface DiskReport extends DiskHealth {
  readonly fields: Partial<NodeStatus>;
}

export interface DiskView {
  /** Copied before `devices` was read, so that each member among their legs already had its export. */
  readonly volumes: readonly Volume[];
  readonly devices: Devices;
  /** The status of the DmiodNode, which names the node's disk. */
  readonly recorded: NodeStatus;
}

/** The API server has failed, which says nothing about the disk. */
class LeaseError extends Error {}

/** The data directory of this node. */
export class Disk {
  /** The count of the last probe that has reached the disk. */
  leaseAnnotations: Readonly<Record<string, string>> = {};
  private readonly options: AgentOptions;
  private readonly context: AgentContext;
  private report: DiskReport | undefined;
  /** When the running inspection began. */
  private startedMs: number | undefined;
  private probedMs = -Infinity;
  private space = { freeBytes: -Infinity, usableBytes: 0 };

  constructor(context: AgentContext) {
    this.context = context;
    this.options = context.options;
  }

  /** Starts an inspection unless one is running, and returns the latest result, if there is one. */
  check(view: DiskView): DiskReport | undefined {
    if (this.startedMs === undefined) void this.update(view);
    else if (performance.now() > this.startedMs + 1000 * rules.LEASE_SECONDS)
      this.report = this.describeFailure(`it has not answered for ${rules.LEASE_SECONDS} seconds`);
    return this.report;
  }

  private async update(view: DiskView): Promise<void> {
    this.startedMs = performance.now();
    const previous = this.report;
    this.report = await this.inspect(view).catch((error: unknown) =>
      error instanceof LeaseError ? previous : this.describeFailure(explainError(error)),
    );
    this.startedMs = undefined;
    if (!isDeepStrictEqual(previous, this.report)) this.context.scheduler.wake();
  }

  private describeFailure(why: string): DiskReport {
    const remedy = "Repair or replace the disk, mount it, and delete the driver's pod on this node";
    return toProblem(`The disk of ${this.options.dataDir} has failed: ${why}. ${remedy}`);
  }

  private async inspect(view: DiskView): Promise<DiskReport> {
    const { dataDir, nodeName } = this.options;
    await mkdir(getLegDir(this.options), { recursive: true, mode: 0o700 });
    const files = (await readdir(getLegDir(this.options))).sort();
    await loadLabels(this.context, files);
    const identity = await this.identify(view, files);
    if (identity === undefined)
      return toProblem(
        `${dataDir} is not on this node's disk. Mount that disk, and delete the driver's pod on this ` +
          `node. If you have replaced the disk, run: kubectl delete dmiodnode ${nodeName}`,
      );
    const { diskId } = identity;
    if (!(await this.probe(diskId, diskId === view.recorded.diskId))) {
      const problem =
        `${dataDir} has been rolled back to an earlier state, so its legs have missed writes. Wait until ` +
        `the driver has replaced them. To accept the older data of any remaining legs, run: kubectl delete dmiodnode ${nodeName}`;
      return { ...toProblem(problem), isRolledBack: true };
    }
    const withdrawn = await this.withdrawOutdatedCopies(view, diskId);
    const legs = view.volumes.flatMap((volume) =>
      volume.spec.legs
        .filter(({ node }) => node === nodeName)
        .map((leg) => ({
          id: leg.id,
          sizeBytes: rules.computePromisedBytes(volume),
          name: rules.toExportName(volume, leg),
          isNeeded: volume.status.legs[leg.id] === 'member' && !rules.isDisposable(volume),
        })),
    );
    const known = new Set(legs.map(({ name }) => name));
    const exists = (name: string) => files.includes(name) && view.devices.has(name);
    const lost = legs.filter(({ isNeeded, name }) => isNeeded && !exists(name));
    const fields = {
      ...identity,
      ...(await this.measureSpace(legs)),
      legFiles: files.filter((name) => exists(name) && !withdrawn.includes(name)),
      lostLegs: lost.map(({ id }) => id).sort(),
      unknownFiles: files.filter((name) => !known.has(name)).slice(0, MAX_REPORTED_NAMES),
    };
    return { problem: '', fields };
  }

  /**
   * Returns the IDs of the disk and of its filesystem, or undefined if the node must not use this disk.
   * A directory on the root filesystem may be hidden under the mount point, with an ID from earlier
   * times, so a different ID is accepted only for a disk that brings a leg from another node.
   */
  private async identify({ recorded, volumes }: DiskView, files: readonly string[]) {
    const { dataDir, nodeName } = this.options;
    const path = join(dataDir, 'disk-id');
    const filesystemId = `${(await stat(dataDir)).dev}-${(await statfs(dataDir)).blocks}`;
    const diskId = await readDiskId(path);
    const hasMovedLeg = volumes.some((volume) =>
      volume.spec.legs.some(
        (leg) => leg.node !== nodeName && files.includes(rules.toExportName(volume, leg)),
      ),
    );
    // On the same filesystem, the disk is present, and someone has only emptied the directory.
    const isOwn = diskId === recorded.diskId || filesystemId === recorded.filesystemId;
    if (recorded.diskId !== '' && !isOwn && !hasMovedLeg) return undefined;
    if (diskId !== '') return { diskId, filesystemId };
    await ignoreFullDisk(writeFileAtomic(path, Buffer.from(`${randomBytes(8).toString('hex')}\n`)));
    return { diskId: await readDiskId(path), filesystemId };
  }

  /**
   * Increments the counter by overwriting one block in place, which also works on a full filesystem.
   * Returns false if the disk has been rolled back.
   * @param isRecorded false if an administrator has made the node forget its disk
   */
  private async probe(diskId: string, isRecorded: boolean): Promise<boolean> {
    const { nodeName } = this.options;
    const isWorking = this.report?.problem === '';
    if (isWorking && performance.now() < this.probedMs + PROBE_INTERVAL_MS) return true;
    const stored = await this.readCount(nodeName);
    // A disk cannot be exchanged while it keeps working.
    const published = isWorking ? 0 : ((await this.readPublished(nodeName))[toKey(diskId)] ?? 0);
    if (isRecorded && stored < Number(published)) return false;
    const count = String(Math.max(stored, Number(published)) + 1);
    const flag = constants.O_WRONLY | constants.O_CREAT | constants.O_DSYNC | constants.O_NOFOLLOW;
    const path = this.getProbePath(nodeName);
    await ignoreFullDisk(
      writeFile(path, count.padEnd(PROBE_BYTES), { flag, mode: 0o600 }).then(() => {
        this.leaseAnnotations = { [toKey(diskId)]: count };
      }),
    );
    this.probedMs = performance.now();
    return true;
  }

  /** Withdraws the exports of other nodes' legs, unless this is the very disk that those nodes used last. */
  private async withdrawOutdatedCopies({ volumes, devices }: DiskView, diskId: string) {
    const withdrawn: string[] = [];
    // A volume without listed legs is being recovered, and its node names may be those of a lost cluster.
    for (const volume of volumes.filter(({ status }) => status.inSync.length > 0)) {
      for (const leg of volume.spec.legs) {
        const file = rules.toExportName(volume, leg);
        if (leg.node === this.options.nodeName || !devices.has(file)) continue;
        const published = await this.readPublished(leg.node);
        // An administrator has deleted that DmiodNode.
        if (!Object.keys(published).some((key) => key.startsWith(COUNT_ANNOTATION))) continue;
        if ((await this.readCount(leg.node)) >= Number(published[toKey(diskId)] ?? Infinity))
          continue;
        log.warn({ file }, `this is an outdated copy of a leg of ${leg.node}, and is never used`);
        await withdrawLeg(this.context, file);
        withdrawn.push(file);
      }
    }
    return withdrawn;
  }

  private getProbePath(node: string): string {
    return join(this.options.dataDir, toProbeFileName(node));
  }

  private async readCount(node: string): Promise<number> {
    return Number(await readIfPresent(this.getProbePath(node))) || 0;
  }

  private readPublished(node: string): Promise<Record<string, string>> {
    return this.context.api.readLeaseAnnotations(node).catch((error: unknown) => {
      log.warn(`cannot read the Lease of ${node}: ${explainError(error)}`);
      throw new LeaseError();
    });
  }

  /** Counts what the legs have allocated as usable, because the controller subtracts their promises. */
  private async measureSpace(legs: readonly { name: string; sizeBytes: number }[]) {
    const { options } = this;
    const { usedBytes, freeBytes } = toSpace(await statfs(options.dataDir));
    // The blocks that are reserved for root do not count.
    const capacityBytes = usedBytes + freeBytes;
    let usableBytes = freeBytes - RESERVE * capacityBytes;
    for (const { name, sizeBytes } of legs) {
      const file = await stat(join(getLegDir(options), name)).catch(ignore(isSystemError));
      usableBytes += Math.min(sizeBytes, (file?.blocks ?? 0) * 512);
    }
    const changes = [freeBytes - this.space.freeBytes, usableBytes - this.space.usableBytes];
    if (changes.some((bytes) => Math.abs(bytes) > SPACE_STEP * capacityBytes))
      this.space = { freeBytes, usableBytes };
    return {
      usableBytes: Math.max(0, Math.floor(this.space.usableBytes / rules.MIB) * rules.MIB),
      full: freeBytes < FULL_BELOW_BYTES,
      capacity: rules.formatQuantity(capacityBytes),
      used: rules.formatQuantity(Math.max(0, capacityBytes - this.space.freeBytes)),
    };
  }
}

/** The legs on a failed or absent disk may return, so they do not count as lost. */
function toProblem(problem: string): DiskReport {
  return { problem, fields: { legFiles: [], lostLegs: [], unknownFiles: [], full: false } };
}

/** Returns an empty string if there is no ID. The ID includes the inode number, so that a copy gets another one. */
async function readDiskId(path: string): Promise<string> {
  const text = await readIfPresent(path);
  return text === '' ? '' : `${text}-${(await stat(path)).ino}`;
}

function toKey(diskId: string): string {
  return `${COUNT_ANNOTATION}${diskId.split('-')[0] || 'unknown'}`;
}

async function readIfPresent(path: string): Promise<string> {
  try {
    return (await readFile(path, 'utf8')).trim();
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'ENOENT') return '';
    throw error;
  }
}

/** A full disk still serves its legs, and `status.full` reports it. */
async function ignoreFullDisk(write: Promise<void>): Promise<void> {
  await write.catch((error: unknown) => {
    if ((error as NodeJS.ErrnoException).code !== 'ENOSPC') throw error;
  });
}
