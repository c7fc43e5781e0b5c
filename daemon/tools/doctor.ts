/** What on this machine helps or hinders, each with its remedy. Changes nothing. */
import { existsSync, readFileSync } from 'node:fs';
import { release } from 'node:os';
import { errnoName } from '../../core/base/errno.ts';
import { formatBytes } from '../../core/base/units.ts';
import { NbdBlocks } from '../attach/nbd-sysfs.ts';
import { findProgram, mayAdminister } from '../attach/nbd-client.ts';
import { probeUring } from '../uring/select-engine.ts';
import { PR_GET_IO_FLUSHER, systemCalls } from '../os/syscalls.ts';
import { reasonOf } from '../os/system-error.ts';

/** `bad`: something does not work here; `warn`: it works, but not as well. */
type Verdict = 'ok' | 'warn' | 'bad';

export interface Check {
  readonly name: string;
  readonly verdict: Verdict;
  readonly finding: string;
  /** What helps; null when nothing needs help. */
  readonly remedy: string | null;
}

/** Descriptors: a mirror of 64 legs twice over, 256 clients, and the rest. */
const MIN_OPEN_FILES = 1024;
/** io_uring's memory for one device. */
const MIN_LOCKED_BYTES = 8 * 2 ** 20;

export async function examineMachine(): Promise<readonly Check[]> {
  const native = nativeCalls();
  return [
    node(),
    native,
    kernelCheck(release()),
    nbdModule(),
    nbdClient(),
    checkJq(),
    checkBlkid(),
    privileges(),
    ...(native.verdict === 'ok' ? [ioFlusher()] : []),
    await ioUring(),
    limit(
      'open files',
      'Max open files',
      MIN_OPEN_FILES,
      'set LimitNOFILE=65536 in the unit, or run: ulimit -n 65536',
    ),
    limit(
      'locked memory',
      'Max locked memory',
      MIN_LOCKED_BYTES,
      'set LimitMEMLOCK=infinity in the unit, or run: ulimit -l unlimited',
    ),
    systemd(),
  ];
}

function node(): Check {
  const [major = 0, minor = 0] = process.versions.node.split('.').map(Number);
  const isFit = major > 20 || (major === 20 && minor >= 19);
  const finding = `Node ${process.version}`;
  return check('node', isFit ? 'ok' : 'bad', finding, 'install Node 20.19 or later');
}

function nativeCalls(): Check {
  const name = 'native calls';
  try {
    systemCalls();
    return check(name, 'ok', 'koffi is loaded', null);
  } catch (error) {
    const remedy = 'to install the koffi binary for this host, run: npm ci';
    return check(name, 'bad', reasonOf(error), remedy);
  }
}

/** `6.1.0-18-amd64`: since 5.7 the kernel sends again what was under way on the only connection of a device. */
export function kernelCheck(words: string): Check {
  const [, major, minor] = /^(\d+)\.(\d+)/.exec(words) ?? [];
  const isFit = Number(major) > 5 || (Number(major) === 5 && Number(minor) >= 7);
  return check(
    'kernel',
    isFit ? 'ok' : 'warn',
    `Linux ${words}`,
    'upgrade to Linux 5.7 or later, or attach with --connections 2: with one ' +
      'connection, older kernels fail in-flight I/O when the daemon is killed',
  );
}

function nbdModule(): Check {
  const name = 'nbd module';
  const blocks = new NbdBlocks();
  if (blocks.isLoaded) {
    return check(name, 'ok', `loaded, ${blocks.indexes().length} devices`, null);
  }
  const folder = `/lib/modules/${release()}`;
  const modules = ['modules.dep', 'modules.builtin'].map((file) => textOf(`${folder}/${file}`));
  if (modules.some((text) => text?.includes('/nbd.ko') === true)) {
    return check(
      name,
      'warn',
      'not loaded',
      'dmiod.service loads it automatically; otherwise, run: modprobe nbd',
    );
  }
  const finding = `not available in this kernel (${release()}), so dmio attach will not work`;
  return check(
    name,
    'bad',
    finding,
    'use a kernel with CONFIG_BLK_DEV_NBD; user-space NBD clients do not need it',
  );
}

function nbdClient(): Check {
  const path = findProgram('nbd-client');
  if (path !== undefined) return check('nbd-client', 'ok', path, null);
  return check(
    'nbd-client',
    'bad',
    'not installed, so dmio attach will not work',
    'apt-get install nbd-client',
  );
}

function checkJq(): Check {
  const path = findProgram('jq');
  if (path !== undefined) return check('jq', 'ok', path, null);
  const finding = 'not installed, so the Pacemaker agent cannot run';
  return check('jq', 'warn', finding, 'apt-get install jq');
}

function checkBlkid(): Check {
  const path = findProgram('blkid');
  if (path !== undefined) return check('blkid', 'ok', path, null);
  const finding = 'not installed, so legs cannot be checked for existing data';
  return check('blkid', 'bad', finding, 'apt-get install util-linux');
}

function privileges(): Check {
  const uid = process.getuid?.() ?? -1;
  if (mayAdminister()) return check('privileges', 'ok', `uid ${uid}, CAP_SYS_ADMIN`, null);
  const finding = `uid ${uid} without CAP_SYS_ADMIN: dmiod can serve devices as this user, but cannot attach them`;
  return check('privileges', 'warn', finding, 'run dmiod as root: systemctl enable --now dmiod');
}

function ioFlusher(): Check {
  const name = 'I/O flusher';
  const result = systemCalls().prctl(PR_GET_IO_FLUSHER, 0);
  if (result >= 0) return check(name, 'ok', 'PR_SET_IO_FLUSHER is allowed', null);
  const finding =
    `PR_SET_IO_FLUSHER failed with ${errnoName(-result)}; a device attached ` +
    'on this host may deadlock under memory pressure';
  return check(
    name,
    'warn',
    finding,
    'run dmiod with CAP_SYS_RESOURCE (as dmiod.service does) on Linux 5.6 or later',
  );
}

async function ioUring(): Promise<Check> {
  const found = await probeUring();
  if (found.problem === undefined) return check('io_uring', 'ok', `allowed (${found.ring})`, null);
  return check(
    'io_uring',
    'warn',
    found.problem,
    'optional: the slower --engine node works without io_uring',
  );
}

function limit(name: string, row: string, least: number, remedy: string): Check {
  const line = (textOf('/proc/self/limits') ?? '').split('\n').find((one) => one.startsWith(row));
  // Soft, hard, unit.
  const [soft = 'unknown', , unit] = line?.slice(row.length).trim().split(/\s+/) ?? [];
  const isFit = soft === 'unlimited' || Number(soft) >= least;
  const isBytes = unit === 'bytes' && soft !== 'unlimited';
  return check(name, isFit ? 'ok' : 'warn', isBytes ? formatBytes(Number(soft)) : soft, remedy);
}

function systemd(): Check {
  if (existsSync('/run/systemd/system')) return check('systemd', 'ok', 'running', null);
  return check(
    'systemd',
    'warn',
    'not running',
    'run dmiod under another service manager that restarts it when it exits',
  );
}

/** What is well needs no remedy. */
function check(name: string, verdict: Verdict, finding: string, remedy: string | null): Check {
  return { name, verdict, finding, remedy: verdict === 'ok' ? null : remedy };
}

function textOf(path: string): string | undefined {
  try {
    return readFileSync(path, 'utf8');
  } catch {
    return undefined;
  }
}
