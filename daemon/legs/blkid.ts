/** Runs `blkid -p` of util-linux, which identifies filesystems, partition tables, RAID members and volumes. */
import { findProgram, runProgram } from '../host/os/programs.ts';

/** The tags that blkid prints, such as TYPE, USAGE, UUID and PTTYPE. */
export type BlkidTags = ReadonlyMap<string, string>;

/** Exit codes of blkid(8). */
const EXIT = { FOUND: 0, NOT_FOUND: 2, AMBIVALENT: 8 } as const;
const TIMEOUT_MS = 60_000;

/**
 * Probes an open file or block device. Returns blkid's tags, `nothing` if there is no known
 * signature, or `ambivalent` if several signatures conflict.
 *
 * blkid opens the descriptor again through /proc. It therefore sees the same file even if the path
 * has been replaced, and it reads without O_DIRECT. It takes no lock and does not use O_EXCL, so
 * the daemon can keep its own exclusive access meanwhile. It is a child process and not a library
 * call, so that a parser bug triggered by the probed content cannot crash the daemon.
 *
 * @throws Error if blkid is not installed, fails or times out
 */
export async function runBlkid(fd: number): Promise<BlkidTags | 'nothing' | 'ambivalent'> {
  const program = findProgram('blkid');
  if (program === undefined) throw new Error('blkid is not installed (apt-get install util-linux)');
  const args = ['-p', '-o', 'export', '/proc/self/fd/3'];
  // The environment is empty, because LIBBLKID_DEBUG and similar variables would change the output.
  const options = { fd, env: {}, timeoutMs: TIMEOUT_MS };
  const { code, stdout, stderr, error } = await runProgram(program, args, options);
  if (error !== undefined) throw error;
  if (code === EXIT.FOUND) return parseTags(stdout);
  if (code === EXIT.AMBIVALENT) return 'ambivalent';
  // Report an empty device only if blkid printed no error message, because blkid also exits with 2
  // (NOT_FOUND) if it cannot open the device.
  if (code === EXIT.NOT_FOUND && stderr === '') return 'nothing';
  const ending = code === null ? 'crashed or timed out' : `failed with exit code ${code}`;
  throw new Error(`blkid ${ending} (${stderr.trim().split('\n').at(-1) || 'no message'})`);
}

function parseTags(output: string): BlkidTags {
  const lines = [...output.matchAll(/^(\w+)=(.*)$/gm)];
  return new Map(lines.map(([, name = '', value = '']) => [name, value]));
}
