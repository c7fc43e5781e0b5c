// The check that the daemon, `dmio` and `dmiod/node` pass before they do anything else.
import { ControlError } from '../../core/control/error.ts';

/** TypeScript declares WebAssembly only in its browser libraries. */
declare const WebAssembly: { validate: (code: Uint8Array) => boolean };

/** The compiled form of `(module (func (result v128) (i32x4.splat (i32.const 0))))`. */
const SIMD_MODULE_HEX = '0061736d010000000105016000017b030201000a080106004100fd110b';

/**
 * Checks that dmiod supports this machine and this Node.js:
 *
 * - Only x86-64 and arm64 are admitted, because the system calls are declared with their types and
 *   constants. On 32-bit ARM, fallocate(2) would get a truncated offset and erase other data.
 * - The checksums need WebAssembly SIMD (core/base/nh.ts), for which V8 needs SSE4.1 on x86-64.
 *
 * @throws ControlError with code `unsupported`, which names the cause and the remedy
 */
export function checkPlatform(): void {
  const { platform, arch, execPath, versions } = process;
  if (platform !== 'linux' || (arch !== 'x64' && arch !== 'arm64')) {
    throw new ControlError(
      'unsupported',
      `only 64-bit Linux on x86-64 or arm64 is supported, but ${execPath} is built for ${platform} on ${arch}. Use a 64-bit system of either kind`,
    );
  }
  if (Number.parseInt(versions.node, 10) < 26) {
    throw new ControlError(
      'unsupported',
      `Node.js 26 is required, but ${execPath} is version ${versions.node}. Install Node.js 26`,
    );
  }
  if (!WebAssembly.validate(Buffer.from(SIMD_MODULE_HEX, 'hex'))) {
    throw new ControlError(
      'unsupported',
      'this CPU lacks SSE4.1, which dmiod needs for its checksums. In a virtual machine, select the CPU model "host" or x86-64-v2 instead of qemu64 or kvm64',
    );
  }
}
