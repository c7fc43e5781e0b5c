// Opens a file or a disk for the library `dmiod/node`.
import fs from 'node:fs';
import { dirname } from 'node:path';
import { formatDeviceNumber } from '../../core/base/device-number.ts';
import { ERRNO, errnoName } from '../../core/base/errno.ts';
import { MAX_SECTORS, sectorsToBytes } from '../../core/base/units.ts';
import { DmIoArgumentError } from '../../core/dm-io/errors.ts';
import { NodeDevice } from './node-device.ts';

export interface OpenDeviceOptions {
  /** If true, every write fails with EROFS. */
  readonly readOnly?: boolean;
  /** Makes a missing or empty file a sparse file of this size. Anything else keeps its size and data. */
  readonly createBytes?: number;
}

const { O_CREAT, O_EXCL, O_RDONLY, O_RDWR } = fs.constants;

/**
 * Opens a file, a disk or a character device such as /dev/null as a block device. A writable disk is
 * claimed with O_EXCL, so that a disk which is mounted or in a running mirror is refused with EBUSY.
 * @throws DmIoArgumentError if the options are invalid
 * @throws Error with `code`, `errno` and `path` as in node:fs, if the device cannot be opened. A file
 *   that this call has created is then removed.
 */
export function openDevice(path: string, options: OpenDeviceOptions = {}): NodeDevice {
  checkOptions(options);
  const { readOnly = false, createBytes } = options;
  const existing = fs.statSync(path, { throwIfNoEntry: false });
  if (existing === undefined && createBytes === undefined)
    throw openError(path, ERRNO.ENOENT, 'it does not exist. To create a file, pass createBytes');
  if (existing?.isDirectory() === true) throw openError(path, ERRNO.EISDIR, 'it is a directory');
  if (existing?.isFIFO() === true) throw openError(path, ERRNO.EINVAL, 'it is a pipe');

  const access = readOnly ? O_RDONLY : O_RDWR;
  let flags = access;
  if (existing === undefined) flags |= O_CREAT | O_EXCL;
  else if (existing.isBlockDevice() && !readOnly) flags |= O_EXCL;
  const fd = fs.openSync(path, flags);
  try {
    const stats = fs.fstatSync(fd);
    if (createBytes !== undefined && stats.isFile() && stats.size === 0)
      fs.ftruncateSync(fd, createBytes);
    if (existing === undefined) syncDirectory(dirname(path));
    return new NodeDevice({
      path,
      readOnly,
      isCharacterDevice: stats.isCharacterDevice(),
      sizeBytes: readSizeBytes(fd),
      fd,
      blockingFd: fs.openSync(`/proc/self/fd/${fd}`, access),
    });
  } catch (error) {
    fs.closeSync(fd);
    if (existing === undefined) fs.unlinkSync(path);
    const { errno = -ERRNO.EIO, message } = error as NodeJS.ErrnoException;
    throw openError(path, -errno, message);
  }
}

function checkOptions({ readOnly, createBytes, ...others }: OpenDeviceOptions): void {
  const [unknown] = Object.keys(others);
  if (unknown !== undefined)
    throw new DmIoArgumentError(unknown, 'unknown option. Use readOnly or createBytes');
  if (createBytes === undefined) return;
  if (!Number.isSafeInteger(createBytes) || createBytes < 0)
    throw new DmIoArgumentError('createBytes', `expected a number of bytes, got ${createBytes}`);
  if (readOnly === true) throw new DmIoArgumentError('createBytes', 'cannot be used with readOnly');
}

function openError(path: string, errno: number, reason: string): Error {
  const details = { code: errnoName(errno), errno: -errno, path };
  return Object.assign(new Error(`cannot open ${path}: ${reason}`), details);
}

/** Makes the name of a new file durable, which a sync of the file alone does not guarantee. */
function syncDirectory(path: string): void {
  const fd = fs.openSync(path, O_RDONLY);
  try {
    fs.fsyncSync(fd);
  } finally {
    fs.closeSync(fd);
  }
}

/** Returns the size of an open device. A character device has no end, so it gets the largest size. */
function readSizeBytes(fd: number): number {
  const stats = fs.fstatSync(fd, { bigint: true });
  if (stats.isCharacterDevice()) return sectorsToBytes(MAX_SECTORS);
  if (!stats.isBlockDevice()) return Number(stats.size);
  const sectors = fs.readFileSync(`/sys/dev/block/${formatDeviceNumber(stats.rdev)}/size`, 'ascii');
  return sectorsToBytes(Number(sectors));
}
