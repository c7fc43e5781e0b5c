/**
 * Keeps udev's view of legs and attached devices up to date (systemd/udev/64-0-dmiod.rules). On a
 * host without udev, the functions do nothing. A failure of udevadm is no error, because the devices
 * work without udev's links.
 */
import { existsSync, fstatSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { formatDeviceNumber } from '../../../core/base/device-number.ts';
import { splitSnapshotName } from '../../../core/control/name.ts';
import { FileDevice } from '../../host/files/file-device.ts';
import { NbdSysfs } from './nbd-sysfs.ts';
import type { AttachedDevice } from './attach-state.ts';
import { findProgram, runProgram } from '../../host/os/programs.ts';
import { tryReadDir } from '../../host/os/try-read.ts';

/** The directory from which the udev rules read the names of attached devices. */
const NAMES_DIR = '/run/dmiod/udev';
/** The longest wait for udev, whose queue can be held up by an unrelated device. */
const UDEV_TIMEOUT_MS = 10_000;
const LVM_TIMEOUT_MS = 30_000;
const LVM_POLL_MS = 100;

export function isUdevRunning(): boolean {
  return existsSync('/run/udev/control');
}

/** Waits until udev has processed all events, and returns false after a timeout. */
export function settleUdev(): Promise<boolean> {
  return runUdevadm(['settle']);
}

/** Returns the sysfs directories of the disks among the open legs. */
export function listSysfsDirs(legs: Iterable<object | undefined>): readonly string[] {
  return [...legs].flatMap((leg) => {
    if (!(leg instanceof FileDevice) || leg.canExtend) return [];
    return [`/sys/dev/block/${formatDeviceNumber(fstatSync(leg.fd, { bigint: true }).rdev)}`];
  });
}

/**
 * Makes udev probe the disks among the open legs again, and waits for the result. Call this after
 * writing the first superblock to a leg. udev notices a change by itself only when a writer closes
 * the disk, which the daemon does not do while the leg is in use.
 */
export async function reprobeLegs(legs: Iterable<object | undefined>): Promise<void> {
  if (!isUdevRunning()) return;
  const disks = listSysfsDirs(legs);
  if (disks.length > 0) await trigger('change', disks);
}

/**
 * Tells the udev rules that the nbd device `index` is about to be connected to the export `name`, if
 * that is a snapshot. Otherwise, the kernel's first events would give the snapshot the links of its
 * device, and would activate the volume groups in its partitions. Call `unmarkConnecting` after
 * `publishAttachment`, or when the connection has failed.
 * @throws Node's system error if the mark cannot be written to /run
 */
export function markConnecting(index: number, name: string): void {
  const property = formatSnapshotProperty(name);
  if (property === '' || !isUdevRunning()) return;
  mkdirSync(NAMES_DIR, { recursive: true });
  writeFileSync(getConnectingFile(index), property);
}

export function unmarkConnecting(index: number): void {
  if (existsSync(getConnectingFile(index))) rmSync(getConnectingFile(index));
}

/**
 * Has udev create /dev/dmiod/NAME and the links for the partitions of a newly connected nbd device,
 * and waits until its partitions and logical volumes are usable. Returns false if that is unknown.
 * @throws Node's system error if the name cannot be written to /run
 */
export async function publishAttachment(
  attached: AttachedDevice,
  mirrorUuid: string | null,
): Promise<boolean> {
  if (!isUdevRunning()) return true;
  mkdirSync(NAMES_DIR, { recursive: true });
  const { name } = attached;
  const properties = `DMIOD_NAME=${encodeLinkName(name)}\n${formatSnapshotProperty(name)}`;
  writeFileSync(
    getNameFile(attached),
    properties + (mirrorUuid === null ? '' : `DMIOD_UUID=${mirrorUuid}\n`),
  );
  // Announce the device as new, because LVM activates volume groups only on `add` events. The
  // kernel sent that event before the device was connected.
  const isProbed = await trigger('add', [`/sys/block/nbd${attached.index}`]);
  // The kernel finds the partitions only when udev opens the device, so their events come later.
  return isProbed && (await settleUdev()) && waitForVolumeGroups();
}

/**
 * Waits for the transient units in which LVM's udev rule activates volume groups (lvmautoactivation(7)).
 * LVM in turn waits for the links of the volumes. Returns false after a timeout.
 */
async function waitForVolumeGroups(): Promise<boolean> {
  const deadlineMs = performance.now() + LVM_TIMEOUT_MS;
  while (performance.now() < deadlineMs) {
    const units = tryReadDir('/run/systemd/transient').filter((name) =>
      name.startsWith('lvm-activate-'),
    );
    if (units.length === 0) return true;
    const args = ['show', '--value', '--property=SubState', ...units];
    const { code, stdout } = await runProgram('systemctl', args, { timeoutMs: UDEV_TIMEOUT_MS });
    // A unit disappears when it has finished, unless it has failed or has RemainAfterExit=.
    if (code === 0 && /^(\s|failed|exited)+$/.test(stdout)) return true;
    await sleep(LVM_POLL_MS);
  }
  return false;
}

/** Has udev remove the links of a disconnected nbd device, for which the kernel sends no event. */
export async function withdrawAttachment(attached: AttachedDevice): Promise<void> {
  if (!isUdevRunning() || !existsSync(getNameFile(attached))) return;
  rmSync(getNameFile(attached), { force: true });
  // Use `remove` unless another program has connected the device since. After `change`, udev would
  // read the device, which keeps its size while it is open, and the kernel would log I/O errors.
  const isReused = (new NbdSysfs().readPid(attached.index) ?? attached.pid) !== attached.pid;
  await trigger(isReused ? 'change' : 'remove', [`/sys/block/nbd${attached.index}`]);
}

function getNameFile({ index, pid }: AttachedDevice): string {
  return `${NAMES_DIR}/nbd${index}-${pid}`;
}

function getConnectingFile(index: number): string {
  return `${NAMES_DIR}/nbd${index}-connecting`;
}

function formatSnapshotProperty(name: string): string {
  return splitSnapshotName(name).snapshot === null ? '' : 'DMIOD_SNAPSHOT=1\n';
}

/** Writes the ASCII characters that udev forbids in a link as `\xNN`, as in /dev/disk/by-label. */
function encodeLinkName(name: string): string {
  return name.replace(/[^\w#+.:=@\u0080-\uffff-]/g, (c) => `\\x${c.charCodeAt(0).toString(16)}`);
}

function trigger(
  action: 'add' | 'change' | 'remove',
  sysfsDirs: readonly string[],
): Promise<boolean> {
  const options = ['--settle', '--subsystem-match=block', `--action=${action}`];
  return runUdevadm(['trigger', ...options, ...sysfsDirs]);
}

async function runUdevadm(args: readonly string[]): Promise<boolean> {
  const udevadm = isUdevRunning() ? findProgram('udevadm') : undefined;
  if (udevadm === undefined) return true;
  return (await runProgram(udevadm, args, { timeoutMs: UDEV_TIMEOUT_MS })).code === 0;
}
