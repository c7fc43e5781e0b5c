// Runs the arm64 package on the Node.js of Debian's testing release for arm64 and for 32-bit ARM, under QEMU's
// user-mode emulation. The emulator has no io_uring, so the daemon uses the node engine.
import { join } from 'node:path';

import { dmio, isReady, startDaemon } from '../../support/process/programs.ts';
import { runAsync, runOrThrow, runSync } from '../../support/process/run.ts';
import { TestProcess } from '../../support/process/test-process.ts';
import { ROOT } from '../../support/root.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();
const BIN = join(dir, 'package/usr/lib/dmiod/dist/bin');
const DMIOD_ARGS = [
  ...[join(BIN, 'dmiod.js'), '--control', 'control.sock'],
  ...['--state-dir', 'state', '--listen', 'unix:nbd.sock'],
];

/** Debian has only Node.js 24 so far. It suffices to test the system calls and the formats of another architecture. */
const AS_NODE_26 =
  '--import=data:text/javascript,Object.defineProperty(process.versions,"node",{value:"26.0.0"})';

/** Unpacks the package `nodejs` for a Debian architecture, and returns the command that runs it. */
async function unpackNode(arch: string, emulator: string): Promise<[string, ...string[]]> {
  const root = join(dir, arch);
  // A machine behind a package cache may accept expired indexes, and mmdebstrap does not take that setting by itself.
  const expiry = await runOrThrow('apt-config', ['dump', 'Acquire::Check-Valid-Until']);
  await runOrThrow('mmdebstrap', [
    ...['--quiet', '--variant=extract', `--arch=${arch}`, '--include=nodejs', '--skip=check/qemu'],
    ...(expiry === '' ? [] : [`--aptopt=${expiry.trim()}`]),
    '--setup-hook=mkdir -p "$1/usr/lib" && ln -s usr/lib "$1/lib"',
    ...['testing', root, 'deb http://deb.debian.org/debian testing main'],
  ]);
  return [emulator, '-L', root, join(root, 'usr/bin/node'), AS_NODE_26];
}

function runQemuIo(...commands: readonly string[]): number | null {
  const args = ['-f', 'raw', '-d', 'unmap', ...commands.flatMap((command) => ['-c', command])];
  return runSync(dir, 'qemu-io', ...args, 'nbd+unix:///data?socket=nbd.sock').code;
}

let debianPackage: string;
beforeAll(async () => {
  const script = join(ROOT, 'scripts/package-deb.js');
  debianPackage = (await runOrThrow(process.execPath, [script, '--arch', 'arm64'])).trim();
  await runOrThrow('dpkg-deb', ['--extract', debianPackage, join(dir, 'package')]);
});

it('the package is marked as arm64', () => {
  expect(runSync(dir, 'dpkg-deb', '--field', debianPackage, 'Architecture').stdout).toBe('arm64\n');
});

it('arm64 serves a mirror, trims above 4 GiB, and leaves legs that this machine can verify', async () => {
  const node = await unpackNode('arm64', 'qemu-aarch64-static');
  const runDmio = async (...args: readonly string[]): Promise<unknown> =>
    runAsync(dir, ...node, join(BIN, 'dmio.js'), '--control', 'control.sock', ...args);
  const checks = ['read -P 0xab 1M 1M', 'read -P 0 4097M 1M', 'read -P 0xcd 4098M 1M'];

  // The wrapper drops this machine's Node.js, which becomes the shell's $0.
  const daemon = new TestProcess(dir, [...node, ...DMIOD_ARGS], ['sh', '-c', 'exec "$@"']);
  try {
    await daemon.waitUntil(() => isReady(daemon));
    const create = ['create', 'data', '--mirror', 'a.img', 'b.img', '--size', '6G'];
    expect(await runDmio(...create)).toMatchObject({ code: 0 });
    const writes = ['write -P 0xab 1M 1M', 'write -P 0xcd 4097M 2M', 'flush', 'discard 4097M 1M'];
    expect(runQemuIo(...writes, 'flush', ...checks)).toBe(0);
    expect(await runDmio('scrub', 'data', '--dry-run')).toMatchObject({ code: 0 });
    expect(await runDmio('status', '--check')).toMatchObject({ code: 0 });
  } finally {
    await daemon.stop();
  }

  await startDaemon(dir);
  expect(dmio(dir, 'wait', 'data', '--in-sync')).toMatchObject({ code: 0 });
  expect(runQemuIo(...checks)).toBe(0);
  expect(dmio(dir, 'scrub', 'data', '--dry-run')).toMatchObject({ code: 0 });
  expect(dmio(dir, 'status', '--check')).toMatchObject({ code: 0 });
});

it('32-bit ARM is refused by the daemon, dmio and the library', async () => {
  const node = await unpackNode('armhf', 'qemu-arm-static');
  const library = join(ROOT, 'dist/daemon/library/index.js');
  for (const args of [DMIOD_ARGS, [join(BIN, 'dmio.js'), 'doctor'], [library]]) {
    const { code, stderr } = await runAsync(dir, ...node, ...args);
    expect(stderr).toContain('only 64-bit Linux on x86-64 or arm64 is supported');
    expect(code).toBe(1);
  }
});
