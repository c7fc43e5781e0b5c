/**
 * Implements `dmio create --shrink` with the programs of e2fsprogs. The CLI runs them itself, so that
 * they show their progress and a restart of the daemon cannot interrupt them.
 */
import { ControlError } from '../../../core/control/error.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import { findProgram, runProgramSync } from '../../../daemon/host/os/programs.ts';

/**
 * Checks the unmounted ext2, ext3 or ext4 filesystem at the absolute `path`, and shrinks it to at
 * most `sizeBytes`. resize2fs changes nothing if the files do not fit.
 * @throws ControlError with code `io` if a program fails, or `unsupported` if one is missing
 */
export function shrinkFilesystem(path: string, sizeBytes: number): void {
  // e2fsck exits with 1 if it has corrected errors. With -p, it makes only safe corrections.
  run('e2fsck', ['-f', '-p', path], 1);
  run('resize2fs', [path, `${Math.floor(sizeBytes / 1024)}K`], 0);
}

function run(name: string, args: readonly string[], maxStatus: number): void {
  const program = findProgram(name);
  if (program === undefined)
    throw new ControlError('unsupported', `--shrink needs ${name}. Run: apt-get install e2fsprogs`);
  const output = process.stderr.isTTY ? process.stderr.fd : 'pipe';
  const { code, stdout, stderr } = runProgramSync(program, args, {
    stdout: output,
    stderr: output,
  });
  if (code !== null && code <= maxStatus) return;
  const command = [name, ...args].map(shellQuote).join(' ');
  const reason = `${stdout} ${stderr}`.replace(/\s+/g, ' ').trim() || 'see above';
  throw new ControlError('io', `the mirror was not created, because ${command} failed: ${reason}`);
}
