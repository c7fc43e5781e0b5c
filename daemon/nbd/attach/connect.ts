/**
 * The steps that connect and disconnect one /dev/nbdN. They keep no state, and attachments.ts decides when they
 * run. `index` is the N of /dev/nbdN.
 */
import { constants, mkdtempSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { ControlError } from '../../../core/control/error.ts';
import type { ServedExport } from '../../../core/export/served-export.ts';
import { findProgram, runProgram } from '../../host/os/programs.ts';
import { describeError, getErrorCode } from '../../host/os/system-error.ts';
import type { NbdServer } from '../server/server.ts';
import {
  DEFAULT_DEAD_CONN_SECONDS,
  DEFAULT_TIMEOUT_SECONDS,
  type AttachedDevice,
} from './attach-state.ts';
import { openNbd, type NbdFile } from './driver.ts';
import {
  buildConnectArgs,
  hasCapSysAdmin,
  NO_CAP_SYS_ADMIN,
  NO_NBD_CLIENT,
  runNbdClient,
} from './nbd-client.ts';
import { nbdPath, type NbdSysfs } from './nbd-sysfs.ts';
import { describeMissingDriver } from './no-driver.ts';
import type { AttachRequest } from './request.ts';
import { settleUdev } from './udev.ts';

/**
 * The kernel accepts no block size above the page size. An export with larger blocks still works,
 * because the server handles unaligned requests.
 */
const MAX_BLOCK_BYTES = 4096;
/**
 * The timeout for nbd-client and modprobe. It is generous because the kernel scans the partition
 * table before nbd-client exits.
 */
const CLIENT_TIMEOUT_MS = 30_000;
const CONNECT_ATTEMPTS = 3;

/**
 * Loads the nbd kernel module if necessary, and checks that this daemon can run nbd-client.
 * @throws ControlError with code `unsupported`
 */
export async function prepareHost(
  sysfs: NbdSysfs,
  { name, uri = null, readOnly }: AttachRequest,
): Promise<void> {
  // The driver comes first, because installing nbd-client does not help without it.
  if (!sysfs.isLoaded) {
    const modprobe = findProgram('modprobe');
    if (modprobe !== undefined)
      await runProgram(modprobe, ['nbd'], { timeoutMs: CLIENT_TIMEOUT_MS });
    if (!sysfs.isLoaded)
      throw new ControlError('unsupported', describeMissingDriver(name, uri, readOnly === true));
  }
  if (findProgram('nbd-client') === undefined) throw new ControlError('unsupported', NO_NBD_CLIENT);
  if (!hasCapSysAdmin()) throw new ControlError('unsupported', NO_CAP_SYS_ADMIN);
}

export interface ConnectContext {
  readonly server: NbdServer;
  readonly sysfs: NbdSysfs;
  /** An existing directory in which temporary sockets for nbd-client are created. */
  readonly socketDir: string;
}

/**
 * Connects /dev/nbd`index` to an export by running nbd-client, and returns the new attachment.
 *
 * nbd-client connects to a temporary private socket, which is removed afterward. The server
 * therefore knows that every connection on that socket is the kernel's, and labels the connection
 * with the path /dev/nbdN.
 * @param onClosed called whenever one of these connections ends, with true if the kernel has sent NBD_CMD_DISC
 * @throws ControlError with code `io` if nbd-client fails or leaves the nbd device unconnected
 */
export async function connectNbdDevice(
  { server, sysfs, socketDir }: ConnectContext,
  index: number,
  exported: ServedExport,
  request: AttachRequest,
  onClosed: (byRequest: boolean) => void,
): Promise<AttachedDevice> {
  const { name, parent, snapshot } = exported;
  const { connections, timeoutSeconds = DEFAULT_TIMEOUT_SECONDS } = request;
  const dir = mkdtempSync(join(socketDir, 'attach-'));
  const socketPath = join(dir, 'nbd');
  const args = buildConnectArgs({
    index,
    exportName: name,
    socketPath,
    connections,
    timeoutSeconds,
    blockBytes: Math.min(exported.logicalBlockBytes, MAX_BLOCK_BYTES),
    readOnly: request.readOnly === true,
  });
  try {
    const listener = await server.listenInternal(socketPath, nbdPath(index), onClosed);
    await connectWithRetries(args, () => sysfs.readPid(index) === null).finally(() =>
      listener.close(),
    );
  } finally {
    rmSync(dir, { recursive: true, force: true });
  }
  const pid = sysfs.readPid(index);
  if (pid === null)
    throw new ControlError(
      'io',
      'nbd-client reported success, but the nbd device is not connected',
    );
  const deadSeconds = request.deadSeconds ?? DEFAULT_DEAD_CONN_SECONDS;
  const sizeBytes = sysfs.readSizeBytes(index);
  const byId = parent && snapshot && { exportName: `${parent.name}@${snapshot.id}` };
  return { index, name, ...byId, connections, timeoutSeconds, deadSeconds, sizeBytes, pid };
}

/**
 * Runs nbd-client with `args`, and repeats it after a failure while `isUnconnected` holds. The kernel refuses
 * to connect an nbd device that is open, and udev opens each one that the kernel has just created or released.
 * @throws as `runNbdClient`
 */
async function connectWithRetries(
  args: readonly string[],
  isUnconnected: () => boolean,
): Promise<void> {
  for (let attempt = 1; ; attempt += 1) {
    try {
      await runNbdClient(args, CLIENT_TIMEOUT_MS);
      return;
    } catch (error) {
      if (attempt === CONNECT_ATTEMPTS || !isUnconnected()) throw error;
    }
    await settleUdev();
  }
}

/**
 * Opens /dev/nbd`index` with O_EXCL, which keeps it from being mounted until the file is closed.
 * @throws ControlError with code `busy` if the nbd device is in use, or `io` for other failures
 */
export async function openExclusively(index: number): Promise<NbdFile> {
  const path = nbdPath(index);
  // udev may still have the nbd device open.
  await settleUdev();
  try {
    // Open read-only, because udev rescans a disk when a writer closes it, and this disk would be
    // gone by then.
    return await openNbd(path, constants.O_RDONLY | constants.O_EXCL);
  } catch (error) {
    if (getErrorCode(error) !== 'EBUSY')
      throw new ControlError('io', `cannot open ${path}: ${describeError(error)}`);
    throw new ControlError(
      'busy',
      `${path} is in use: it is mounted, or held open by another device`,
    );
  }
}

/**
 * Disconnects /dev/nbd`index`, even if it is in use.
 * @throws as `runNbdClient`
 */
export function disconnectNbdDevice(index: number): Promise<void> {
  return runNbdClient(['-d', nbdPath(index)], CLIENT_TIMEOUT_MS);
}
