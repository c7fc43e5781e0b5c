// Background I/O with data verification. The traffic continues until the test stops it, because a
// fixed duration could be too short on a busy machine.
import { runAsync } from './run.ts';

export interface FioTraffic {
  /**
   * Starts no further fio run, waits for the current one to finish, and returns the exit codes of
   * all runs. Null means that the run was killed by a signal.
   */
  stop(): Promise<readonly (number | null)[]>;
}

/**
 * Repeats two-second fio runs of random 4 KiB reads and writes with CRC verification on the NBD
 * export `uri`, until a run fails or `stop` is called. `dir` is fio's working directory.
 * `extraArgs` are further fio options, such as the offset and size.
 */
export function startFioTraffic(
  dir: string,
  uri: string,
  ...extraArgs: readonly string[]
): FioTraffic {
  const job = ['--name=x', '--ioengine=nbd', `--uri=${uri}`, '--rw=randrw', '--bs=4k'];
  const verifyArgs = ['--verify=crc32c', '--verify_backlog=64', '--verify_fatal=1'];
  const timeArgs = ['--exitall_on_error=1', '--time_based', '--runtime=2'];
  const exitCodes: (number | null)[] = [];
  let isStopped = false;
  const done = (async () => {
    do
      exitCodes.push(
        (await runAsync(dir, 'fio', ...job, ...verifyArgs, ...timeArgs, ...extraArgs)).code,
      );
    while (!isStopped && exitCodes.at(-1) === 0);
  })();
  return {
    stop: async () => {
      isStopped = true;
      await done;
      return exitCodes;
    },
  };
}
