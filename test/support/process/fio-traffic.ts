// Verified traffic that goes on until the test has seen what it waits for: no run is too short for a busy machine.
import { runAsync } from './run.ts';

export interface FioTraffic {
  /** Lets the run that is under way end; the exit code of each. */
  stop(): Promise<readonly (number | null)[]>;
}

/** Runs fio of two seconds, one after the other until one fails, on the export; `more`: how much it does, and where. */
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
