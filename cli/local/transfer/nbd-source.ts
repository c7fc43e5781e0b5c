/*
 * A snapshot of a local or remote dmiod as the source of a transfer. It needs only read access.
 *
 * One connection carries the data and base:allocation. A second connection selects the dirty bitmap
 * that is currently needed, so that any number of bitmaps can be used. Both the snapshot and the
 * bitmap are then named by ID, because names can be reused.
 */

import { assert } from '../../../core/base/assert.ts';
import { fallBackOn, ignore, isOperationalError } from '../../../core/base/expected-errors.ts';
import type { CheckpointIdentity } from '../../../core/base/snapshots.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import type { ByteRange } from '../../../core/control/snapshots.ts';
import {
  BACKUP_LABEL,
  DISCARDED_LABELS,
  INCOMPLETE_LABEL,
  parseHosts,
  parseServer,
  parseSettings,
  parseWriters,
  type DeviceSettings,
} from '../../../core/control/transfers.ts';
import { CHECKPOINTS_QUERY, DIRTY_BITMAP_PREFIX, LIVE_BITMAP } from '../../../core/nbd/proto.ts';
import { parseNbdUri, type NbdUri } from '../../../core/nbd/uri.ts';
import { checkIdentity, MAX_CHECKPOINTS } from '../../../core/snapshot/checkpoints.ts';
import { describeExport, NbdClient, RemoteIoError } from './nbd-client.ts';
import { BLOCK_BYTES, WINDOW_BYTES, type TransferSource } from './plan.ts';
import { countBytes, splitRange, toRange, unite } from './ranges.ts';
import { tryRealpath } from '../../../daemon/host/os/try-read.ts';

/** The flag of a changed range in a dirty bitmap (qemu's NBD_STATE_DIRTY). */
const STATE_DIRTY = 1;
/**
 * Snapshots with these labels are never the default. That of a running backup can disappear at any
 * time, and the others hold content that is incomplete, or that the source has discarded.
 */
const SKIPPED_LABELS: readonly string[] = [
  BACKUP_LABEL,
  INCOMPLETE_LABEL,
  ...Object.values(DISCARDED_LABELS),
];

interface ListedSnapshot {
  readonly checkpoint: CheckpointIdentity;
  readonly settings: DeviceSettings;
  readonly hosts: string[];
}

/**
 * Parses the URI of a device or snapshot that the user has given.
 * @throws ControlError with code `bad-argument`
 */
export function parseSourceUri(text: string): NbdUri {
  const uri = parseNbdUri(text);
  if (typeof uri !== 'string' && splitSnapshotName(uri.exportName).device !== '') return uri;
  const reason = typeof uri === 'string' ? uri : 'expected a device name, as in nbds://HOST/data';
  throw new ControlError('bad-argument', `invalid source ${JSON.stringify(text)}: ${reason}`);
}

/** An open snapshot export. The caller must close it. */
export class NbdSource implements TransferSource {
  readonly checkpoint: CheckpointIdentity;
  readonly sizeBytes: number;
  readonly settings: DeviceSettings;
  /** For a volume, the names and addresses of the hosts that have its legs. */
  readonly hosts: string[];
  /** The IDs of all checkpoints of the source device, oldest first, including later ones. */
  readonly checkpointIds: readonly string[];
  readonly history: readonly string[];
  /** The export as DEVICE@NAME. */
  readonly exportName: string;
  /** True if the URI named only the device, and thereby its newest snapshot. */
  readonly isNewest: boolean;
  /** The local time at which the snapshot was chosen. */
  readonly openedMs = Date.now();
  /** Names the snapshot by its ID. */
  private readonly uri: NbdUri;
  private readonly client: NbdClient;
  private bitmap: { readonly id: string; readonly client: Promise<NbdClient> } | null = null;
  /** Makes the checks of `read` run one at a time, because each needs a connection. */
  private lastCheck = Promise.resolve();

  /**
   * Opens the snapshot that the URI names, or the newest snapshot if the URI names a device. A forwarder
   * has no snapshots, so its serving host is asked instead, at the same port and with the same credentials.
   * @throws ControlError with code `no-snapshot` or `io`
   */
  static async open(uri: NbdUri, mayFollow = true): Promise<NbdSource> {
    const { device, snapshot } = splitSnapshotName(uri.exportName);
    const checkpointIds: string[] = [];
    // An object, because the handshake fills it in through a callback.
    const found: { servers?: readonly string[]; snapshot?: ListedSnapshot | undefined } = {};
    const selectExport = (exports: ReadonlyMap<string, string>): string | undefined => {
      found.servers = parseServer(exports.get(device) ?? '');
      found.snapshot = listSnapshots(exports, device).findLast(
        ({ checkpoint: { id, name, label } }) =>
          snapshot === null
            ? !SKIPPED_LABELS.includes(label)
            : snapshot === id || snapshot === name,
      );
      return found.snapshot && `${device}@${found.snapshot.checkpoint.id}`;
    };
    const onContext = (name: string): void => {
      if (checkpointIds.length < MAX_CHECKPOINTS)
        checkpointIds.push(name.slice(DIRTY_BITMAP_PREFIX.length));
    };
    const listing = { query: CHECKPOINTS_QUERY, onContext };
    const client = await NbdClient.connect(uri, { selectExport, listing }).catch(
      (error: unknown) => {
        if (found.servers === undefined || found.snapshot !== undefined) throw error;
        return null;
      },
    );
    if (client !== null && found.snapshot !== undefined)
      return new NbdSource(uri, client, found.snapshot, checkpointIds);
    client?.close();
    const [name, alias] = found.servers ?? [];
    if (mayFollow && name !== undefined && uri.address.kind === 'tcp') {
      const openAt = (host: string): Promise<NbdSource> =>
        NbdSource.open(withHost(uri, host), false);
      if (alias === undefined) return openAt(name);
      return (await openAt(alias).catch(ignore(isControlError))) ?? openAt(name);
    }
    throw new ControlError(
      'no-snapshot',
      `found no snapshot for ${describeExport(uri)}. Check the name and the access rules. ` +
        `To create a snapshot, run on the source: dmio snapshot create ${shellQuote(uri.exportName)}`,
    );
  }

  /**
   * Like `open`, but if that fails, tries the other `hosts` of a volume, one of which serves it after a
   * failover. The checkpoints then show whether it is the same device, as they do for any source.
   * @throws the error for `uri` itself
   */
  static async find(uri: NbdUri, hosts: readonly string[]): Promise<NbdSource> {
    try {
      return await NbdSource.open(uri);
    } catch (error) {
      const { address } = uri;
      const others = address.kind === 'tcp' ? hosts.filter((host) => host !== address.host) : [];
      const attempts = others.map((host) => NbdSource.open(withHost(uri, host)));
      const source = await Promise.any(attempts).catch(fallBackOn(isOperationalError, null));
      for (const attempt of attempts)
        attempt
          .then((other) => other === source || other.close())
          .catch(ignore(isOperationalError));
      if (source === null) throw error;
      return source;
    }
  }

  private constructor(
    uri: NbdUri,
    client: NbdClient,
    { checkpoint, settings, hosts }: ListedSnapshot,
    checkpointIds: readonly string[],
  ) {
    const { device, snapshot } = splitSnapshotName(uri.exportName);
    this.isNewest = snapshot === null;
    const earlierCount = Math.max(0, checkpointIds.indexOf(checkpoint.id));
    this.checkpoint = checkpoint;
    this.sizeBytes = client.sizeBytes;
    this.settings = settings;
    this.hosts = hosts;
    this.checkpointIds = checkpointIds;
    this.history = [...checkpointIds.slice(0, earlierCount), checkpoint.id];
    this.exportName = `${device}@${checkpoint.name}`;
    this.uri = { ...uri, exportName: `${device}@${checkpoint.id}` };
    this.client = client;
  }

  /** Returns true if `uriText` names the same device at the same address. Resolves no host names. */
  isSameDevice(uriText: string): boolean {
    const other = parseNbdUri(uriText);
    const locate = ({ address, exportName }: NbdUri): string => {
      const server = address.kind === 'unix' ? tryRealpath(address.path) : JSON.stringify(address);
      return `${splitSnapshotName(exportName).device} ${server}`;
    };
    return typeof other !== 'string' && locate(other) === locate(this.uri);
  }

  /** If the checkpoint has been deleted since `open`, the whole range counts as changed. */
  async listChanges(sinceId: string, range: ByteRange): Promise<ByteRange[]> {
    if (sinceId === this.checkpoint.id) return [];
    if (this.bitmap?.id !== sinceId) {
      this.closeBitmap();
      const context = DIRTY_BITMAP_PREFIX + sinceId;
      this.bitmap = { id: sinceId, client: NbdClient.connect(this.uri, { context }) };
    }
    return (await this.bitmap.client).listExtents([range], (flags) => (flags & STATE_DIRTY) !== 0);
  }

  /** Returns how much of the device may have been written since the snapshot. */
  async countNewerBytes(): Promise<number> {
    let bytes = 0;
    for (const window of splitRange(toRange(0, this.sizeBytes), WINDOW_BYTES))
      bytes += countBytes(await this.listChanges(LIVE_BITMAP, window));
    return bytes;
  }

  /** Returns the number of clients that can write to the device now, even if they are idle. */
  async countWriters(): Promise<number> {
    let count = 0;
    const selectExport = (exports: ReadonlyMap<string, string>): string => {
      count = parseWriters(exports.get(this.exportName) ?? '');
      return this.uri.exportName;
    };
    (await NbdClient.connect(this.uri, { selectExport })).close();
    return count;
  }

  listData(ranges: readonly ByteRange[]): Promise<ByteRange[]> {
    return this.client.listData(ranges);
  }

  /** After EIO, reads each block separately, and returns the blocks that fail again. */
  async read(buffer: Uint8Array, offsetBytes: number): Promise<ByteRange[]> {
    const tryRead = (range: ByteRange): Promise<RemoteIoError | null> => {
      const start = range.offsetBytes - offsetBytes;
      const part = buffer.subarray(start, start + range.lengthBytes);
      return this.client.read(part, range.offsetBytes).then(
        () => null,
        (error: unknown) => {
          if (error instanceof RemoteIoError) return error;
          throw error;
        },
      );
    };
    const whole = { offsetBytes, lengthBytes: buffer.length };
    const failure = await tryRead(whole);
    if (failure === null) return [];
    const blocks = [...splitRange(whole, BLOCK_BYTES)];
    const failures = await Promise.all(blocks.map(tryRead));
    // A snapshot that has been removed or dropped also returns EIO, but cannot be opened again.
    this.lastCheck = this.lastCheck.then(async () => (await NbdClient.connect(this.uri)).close());
    await this.lastCheck.catch((error: unknown) => {
      throw isControlError(error) ? failure : error;
    });
    return unite(
      blocks.filter((_, index) => failures[index] !== null),
      [],
    );
  }

  private closeBitmap(): void {
    // `listChanges` has reported a failure to connect.
    this.bitmap?.client.then((client) => client.close()).catch(ignore(isOperationalError));
  }

  close(): void {
    this.closeBitmap();
    this.client.close();
  }
}

/** Returns a TCP URI with the same port and credentials for another host. */
function withHost(uri: NbdUri, host: string): NbdUri {
  const { address, tls } = uri;
  assert(address.kind === 'tcp', 'only a TCP address has a host');
  return { ...uri, address: { ...address, host }, tls: tls && { ...tls, serverName: host } };
}

function listSnapshots(exports: ReadonlyMap<string, string>, device: string): ListedSnapshot[] {
  return [...exports].flatMap(([exportName, description]) => {
    const { device: listedDevice, snapshot: name } = splitSnapshotName(exportName);
    if (listedDevice !== device || name === null) return [];
    const checkpoint = parseSnapshotDescription(name, description);
    if (checkpoint === undefined || checkIdentity(checkpoint) !== null) return [];
    return [{ checkpoint, settings: parseSettings(description), hosts: parseHosts(description) }];
  });
}

function parseSnapshotDescription(
  name: string,
  description: string,
): CheckpointIdentity | undefined {
  const [, id, time = '', label = ''] =
    /^snapshot id=(\S+) time=(\S+)(?: label=(\S+))?/.exec(description) ?? [];
  return id === undefined ? undefined : { id, name, label, timeMs: Date.parse(time) };
}
