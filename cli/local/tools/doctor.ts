/**
 * Implements `dmio doctor`, which checks whether this host meets dmiod's requirements and suggests
 * a remedy for each problem. The checks change nothing, and each returns its result instead of
 * throwing.
 */
import { existsSync } from 'node:fs';
import { release } from 'node:os';
import { errnoName } from '../../../core/base/errno.ts';
import { formatBytes } from '../../../core/base/units.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { MemoryProtection, WitnessCheck } from '../../../core/control/status.ts';
import { NbdSysfs } from '../../../daemon/nbd/attach/nbd-sysfs.ts';
import { hasCapSysAdmin } from '../../../daemon/nbd/attach/nbd-client.ts';
import { isUdevRunning } from '../../../daemon/nbd/attach/udev.ts';
import { probeUring } from '../../../daemon/engine/uring/select-engine.ts';
import { openssl } from '../../../daemon/host/data-path/openssl.ts';
import { PR_GET_IO_FLUSHER, systemCalls } from '../../../daemon/host/os/syscalls.ts';
import { describeError } from '../../../daemon/host/os/system-error.ts';
import { loadConfig } from '../../../daemon/service/config/load.ts';
import { listAccessWarnings } from '../../../daemon/service/config/access-warnings.ts';
import { toWitness } from '../../../daemon/service/config/peers.ts';
import { checkWitness } from '../../../daemon/witness/check.ts';
import type { HostCheck } from './host-check.ts';
import { checkLvm, installLvmFilter } from './lvm-check.ts';
import { isKernelAtLeast } from '../../../daemon/host/os/kernel-version.ts';
import { findProgram } from '../../../daemon/host/os/programs.ts';
import { tryReadFile } from '../../../daemon/host/os/try-read.ts';

/**
 * Enough file descriptors for a mirror of 64 legs with two descriptors each, 256 clients, and some
 * reserve.
 */
const MIN_OPEN_FILES = 1024;
/** The memory that io_uring locks for one device. */
const MIN_LOCKED_BYTES = 8 * 2 ** 20;

/**
 * Runs all checks and returns the results in display order. The PR_SET_IO_FLUSHER check is omitted
 * if the FFI library for system calls cannot be loaded, and the checks of udev and LVM on
 * a host without those programs.
 * @param installsLvmFilter first run `installLvmFilter`, and throw its errors
 */
export async function runHostChecks(installsLvmFilter = false): Promise<readonly HostCheck[]> {
  if (installsLvmFilter) installLvmFilter();
  const native = checkNativeCalls();
  return [
    checkNode(),
    native,
    checkKernelVersion(release()),
    checkNbdModule(),
    checkNbdClient(),
    checkJq(),
    checkBlkid(),
    checkPrivileges(),
    ...(native.verdict === 'ok' ? [checkIoFlusher()] : []),
    await checkIoUring(),
    checkRlimit(
      'open files',
      'Max open files',
      MIN_OPEN_FILES,
      'set LimitNOFILE=65536 in the unit, or run: ulimit -n 65536',
    ),
    checkRlimit(
      'locked memory',
      'Max locked memory',
      MIN_LOCKED_BYTES,
      'set LimitMEMLOCK=infinity in the unit, or run: ulimit -l unlimited',
    ),
    ...checkWatermarkBoost(tryReadFile('/proc/sys/vm/watermark_boost_factor')),
    checkSystemd(),
    ...(isUdevRunning() ? [checkUdevRules()] : []),
    ...(await checkLvm()),
  ];
}

/** Tries out the witness of the default config file. `dmiod --check-config` reports an unusable file. */
export async function checkDefaultWitness(): Promise<readonly WitnessCheck[]> {
  try {
    return await checkWitness(toWitness(loadConfig(undefined, true).peers));
  } catch (error) {
    if (!(error instanceof ControlError)) throw error;
    return [];
  }
}

/** Returns a warning for each access setting of the default config file that has no effect on these devices. */
export function checkDefaultAccessRules(devices: readonly string[]): readonly HostCheck[] {
  try {
    const config = loadConfig(undefined, true);
    const remedy = 'after the change, run: systemctl reload dmiod';
    return listAccessWarnings(config, config.listen ?? [], (name) => devices.includes(name)).map(
      (finding) => makeCheck('access rules', 'warn', finding, remedy),
    );
  } catch (error) {
    // The check of the monitor reports an unusable file.
    if (!(error instanceof ControlError)) throw error;
    return [];
  }
}

/** Warns if this Node.js cannot be used for TLS. `checkPlatform` has already accepted its version. */
function checkNode(): HostCheck {
  const finding = `Node ${process.version} with OpenSSL ${process.versions.openssl}`;
  try {
    openssl();
    return makeCheck('node', 'ok', finding, null);
  } catch (error) {
    return makeCheck('node', 'warn', finding, describeError(error));
  }
}

function checkNativeCalls(): HostCheck {
  const name = 'native calls';
  try {
    systemCalls();
    return makeCheck(name, 'ok', 'the koffi FFI library is loaded', null);
  } catch (error) {
    const remedy = 'to install the koffi binary for this host, run: npm ci';
    return makeCheck(name, 'bad', describeError(error), remedy);
  }
}

/** Warns if a kernel release such as `6.1.0-18-amd64` is older than the oldest one that the tests boot. */
export function checkKernelVersion(kernelRelease: string): HostCheck {
  return makeCheck(
    'kernel',
    isKernelAtLeast(kernelRelease, 6, 1) ? 'ok' : 'warn',
    `Linux ${kernelRelease}`,
    'upgrade to Linux 6.1 or later, because dmiod is not tested on older kernels',
  );
}

function checkNbdModule(): HostCheck {
  const name = 'nbd module';
  const blocks = new NbdSysfs();
  if (blocks.isLoaded) {
    return makeCheck(name, 'ok', 'loaded', null);
  }
  const moduleDir = `/lib/modules/${release()}`;
  const modules = ['modules.dep', 'modules.builtin'].map((file) =>
    tryReadFile(`${moduleDir}/${file}`),
  );
  if (modules.some((text) => text?.includes('/nbd.ko') === true)) {
    return makeCheck(
      name,
      'warn',
      'not loaded',
      'dmiod.service loads it automatically; otherwise, run: modprobe nbd',
    );
  }
  const finding = `not available in this kernel (${release()}), so dmio attach will not work`;
  return makeCheck(
    name,
    'bad',
    finding,
    'use a kernel with CONFIG_BLK_DEV_NBD, or mount through nbdfuse (package libnbd-bin). To print that command, run: dmio attach NAME',
  );
}

function checkNbdClient(): HostCheck {
  const path = findProgram('nbd-client');
  if (path !== undefined) return makeCheck('nbd-client', 'ok', path, null);
  return makeCheck(
    'nbd-client',
    'bad',
    'not installed, so dmio attach will not work',
    'apt-get install nbd-client',
  );
}

function checkJq(): HostCheck {
  const path = findProgram('jq');
  if (path !== undefined) return makeCheck('jq', 'ok', path, null);
  const finding = 'not installed, so the Pacemaker agent cannot run';
  return makeCheck('jq', 'warn', finding, 'apt-get install jq');
}

function checkBlkid(): HostCheck {
  const path = findProgram('blkid');
  if (path !== undefined) return makeCheck('blkid', 'ok', path, null);
  const finding = 'not installed, so legs cannot be checked for existing data';
  return makeCheck('blkid', 'bad', finding, 'apt-get install util-linux');
}

function checkPrivileges(): HostCheck {
  const uid = process.getuid?.() ?? -1;
  if (hasCapSysAdmin()) return makeCheck('privileges', 'ok', `uid ${uid}, CAP_SYS_ADMIN`, null);
  const finding = `uid ${uid} without CAP_SYS_ADMIN: dmiod can serve devices as this user, but cannot attach them`;
  return makeCheck(
    'privileges',
    'warn',
    finding,
    'run dmiod as root: systemctl enable --now dmiod',
  );
}

/**
 * Warns if this process may not use PR_SET_IO_FLUSHER, which prevents a deadlock under memory
 * pressure when a device is attached on this host. The check only reads the flag, which needs the
 * same capability as setting it.
 */
function checkIoFlusher(): HostCheck {
  const name = 'I/O flusher';
  const result = systemCalls().prctl(PR_GET_IO_FLUSHER, 0);
  if (result >= 0) return makeCheck(name, 'ok', 'PR_SET_IO_FLUSHER is allowed', null);
  const finding =
    `PR_SET_IO_FLUSHER failed with ${errnoName(-result)}; a device attached ` +
    'on this host may deadlock under memory pressure';
  return makeCheck(
    name,
    'warn',
    finding,
    'run dmiod with CAP_SYS_RESOURCE (as dmiod.service does)',
  );
}

/**
 * Warns unless the running daemon can keep writing when the host runs out of memory.
 * @param protection the daemon's report, or undefined if the daemon has not given one
 */
export function checkMemoryProtection(protection: MemoryProtection | undefined): HostCheck {
  const name = 'memory protection';
  if (protection === undefined) {
    const finding = 'unknown, because no daemon has reported it';
    return { name, verdict: 'warn', finding, remedy: 'systemctl restart dmiod' };
  }
  const { lockedBytes, isIoFlusher, canBeSwapped, hasReserve, canBeOomKilled } = protection;
  const gaps = [
    lockedBytes === 0 && ['its code is not locked in memory', 'LimitMEMLOCK=infinity'],
    !isIoFlusher && ['it does not have PR_SET_IO_FLUSHER', 'CAP_SYS_RESOURCE'],
    canBeSwapped && [
      'it can be swapped out',
      'MemorySwapMax=0 and the memory controller of cgroup v2',
    ],
    !hasReserve && ['it has no memory reserved for a restart', 'MemoryMin= there and in its slice'],
    canBeOomKilled && ['the OOM killer can end it', 'OOMScoreAdjust=-1000'],
  ].filter((gap) => gap !== false);
  if (gaps.length === 0 && !protection.isWritebackProtected) {
    const finding =
      'the host may stall when memory runs out: the dirty limit of an attached device has been changed';
    return { name, verdict: 'warn', finding, remedy: 'systemctl restart dmiod' };
  }
  if (gaps.length === 0) {
    const finding = `the daemon has locked ${formatBytes(lockedBytes)} of code, and is exempt from swap and the OOM killer`;
    return { name, verdict: 'ok', finding, remedy: null };
  }
  return {
    name,
    verdict: 'warn',
    finding: `the daemon may stall when memory runs out: ${gaps.map(([problem]) => problem).join(', ')}`,
    remedy: `run dmiod as dmiod.service, with ${gaps.map(([, setting]) => setting).join(', ')}`,
  };
}

async function checkIoUring(): Promise<HostCheck> {
  const probe = await probeUring();
  if (probe.error === undefined)
    return makeCheck('io_uring', 'ok', `allowed (${probe.ring})`, null);
  return makeCheck(
    'io_uring',
    'warn',
    probe.error,
    'no action is required: without io_uring, dmiod uses the slower node engine by default',
  );
}

function checkRlimit(name: string, row: string, minimum: number, remedy: string): HostCheck {
  const line = (tryReadFile('/proc/self/limits') ?? '')
    .split('\n')
    .find((candidate) => candidate.startsWith(row));
  // The columns are the soft limit, the hard limit and the unit.
  const [soft = 'unknown', , unit] = line?.slice(row.length).trim().split(/\s+/) ?? [];
  const isSufficient = soft === 'unlimited' || Number(soft) >= minimum;
  const isBytes = unit === 'bytes' && soft !== 'unlimited';
  return makeCheck(
    name,
    isSufficient ? 'ok' : 'warn',
    isBytes ? formatBytes(Number(soft)) : soft,
    remedy,
  );
}

/**
 * Warns if the kernel boosts its watermarks, which can deadlock a host with an attached device
 * (systemd/dmiod.sysctl).
 * @param factor the value of vm.watermark_boost_factor, or undefined on kernels before 5.0, which never boost
 */
export function checkWatermarkBoost(factor: string | undefined): readonly HostCheck[] {
  if (factor === undefined) return [];
  const name = 'watermark boost';
  const setting = `vm.watermark_boost_factor is ${factor}`;
  if (factor === '0') return [makeCheck(name, 'ok', setting, null)];
  const finding = `${setting}, so a host with an attached device can deadlock when memory runs out`;
  const remedy =
    'keep the value 0 in /etc/sysctl.d for the next boot, and run: sysctl vm.watermark_boost_factor=0';
  return [makeCheck(name, 'warn', finding, remedy)];
}

/** Warns if systemd is not running, because something else must then restart the daemon. */
function checkSystemd(): HostCheck {
  if (existsSync('/run/systemd/system')) return makeCheck('systemd', 'ok', 'running', null);
  return makeCheck(
    'systemd',
    'warn',
    'not running',
    'run dmiod under another service manager that restarts it when it exits',
  );
}

function checkUdevRules(): HostCheck {
  const name = 'udev rules';
  const path = ['/etc', '/usr/lib']
    .map((dir) => `${dir}/udev/rules.d/64-0-dmiod.rules`)
    .find((candidate) => existsSync(candidate));
  if (path !== undefined) return makeCheck(name, 'ok', path, null);
  const remedy = 'install the dmiod package, or run: npm run install:system';
  const finding = 'not installed, so disk legs are not hidden, and there is no /dev/dmiod';
  return makeCheck(name, 'warn', finding, remedy);
}

function makeCheck(
  name: string,
  verdict: HostCheck['verdict'],
  finding: string,
  remedy: string | null,
): HostCheck {
  return { name, verdict, finding, remedy: verdict === 'ok' ? null : remedy };
}
