// Tests the refusal of platforms that dmiod does not support. Each case makes this machine's Node.js
// look like another one. test/system/arm runs the real builds under emulation.
import { readdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { DAEMON_ARGS, dmio, isReady, startProgram } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

/** Returns the option of Node.js that replaces a property, such as `process.arch`, before the program starts. */
function override(object: string, property: string, value: string): string {
  return `--import=data:text/javascript,Object.defineProperty(${object},"${property}",{value:"${value}"})`;
}

const PLATFORMS = [
  ['32-bit ARM', override('process', 'arch', 'arm'), /only 64-bit Linux .* on arm\./],
  ['RISC-V', override('process', 'arch', 'riscv64'), /x86-64 or arm64 .* on riscv64\./],
  ['Node.js 24', override('process.versions', 'node', '24.21.0'), /26 is required.* 24\.21/],
  ...(process.arch === 'x64'
    ? [['a CPU without SSE4.1', '--no-enable-sse4-1', /lacks SSE4\.1, .* x86-64-v2/] as const]
    : []),
] as const;

describe.each(PLATFORMS)('on %s', (_, option, message) => {
  it.each([
    ['dmiod', DAEMON_ARGS],
    ['dmio', [DMIO, 'serve', '--mirror', 'a.img', 'b.img', '--size', '1M']],
    ['dmio doctor', [DMIO, 'doctor']],
    ['npm start', [join(ROOT, 'dist/bin/demo.js')]],
    ['dmiod/node', [join(ROOT, 'dist/daemon/library/index.js')]],
  ])('%s names the cause, and creates no file', (__, args) => {
    const dir = createTempDir();
    const { code, stderr } = runSync(dir, process.execPath, option, ...args);
    expect(stderr).toMatch(message);
    expect(code).toBe(1);
    expect(readdirSync(dir)).toEqual([]);
  });
});

describe.each(['1.1.1w', '4.0.0'])('with OpenSSL %s', (version) => {
  const option = override('process.versions', 'openssl', version);
  const refusal = `TLS is unavailable, because ${process.execPath} uses OpenSSL ${version}`;

  it.each([[[]], [['--check-config']]])('dmiod %j refuses a configuration with TLS', (args) => {
    const dir = createTempDir();
    writeFileSync(join(dir, 'keys.psk'), `carol:${'a5'.repeat(16)}\n`, { mode: 0o600 });
    writeFileSync(join(dir, 'dmiod.toml'), '[tls]\nmode = "selective"\npsk-file = "keys.psk"\n');
    const daemonArgs = [...DAEMON_ARGS, '--config', 'dmiod.toml', ...args];
    const { code, stderr } = runSync(dir, process.execPath, option, ...daemonArgs);
    expect(stderr).toContain(refusal);
    expect(code).toBe(1);
  });

  it('serves a mirror without TLS', async () => {
    const dir = createTempDir();
    const daemon = startProgram(dir, option, ...DAEMON_ARGS);
    await daemon.waitUntil(() => isReady(daemon));
    dmio(dir, 'create', 'data', '--mirror', 'a.img', 'b.img', '--size', '1M');
    const io = ['-f', 'raw', '-c', 'write -P 7 0 4k', '-c', 'read -P 7 0 4k'];
    expect(runSync(dir, 'qemu-io', ...io, 'nbd+unix:///data?socket=nbd.sock').code).toBe(0);
  });

  it('dmio doctor warns about TLS', () => {
    const { stdout } = runSync(createTempDir(), process.execPath, option, DMIO, 'doctor');
    expect(stdout.split('\n').find((line) => line.includes(refusal))).toMatch(/^warn +node /i);
  });
});
