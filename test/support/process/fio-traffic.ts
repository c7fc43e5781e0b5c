// Verified traffic that goes on until the test has seen what it waits for: no run is too short for a busy machine.
import { runBeside } from './run.ts';

export interface Traffic {
  /** Lets the run that is under way end; the exit code of each. */
  end(): Promise<readonly (number | null)[]>;
}

/** Runs fio of two seconds, one after the other until one fails, on the export; `more`: how much it does, and where. */
export function traffic(folder: string, uri: string, ...more: readonly string[]): Traffic {
  const job = ['--name=x', '--ioengine=nbd', `--uri=${uri}`, '--rw=randrw', '--bs=4k'];
  const check = ['--verify=crc32c', '--verify_backlog=64', '--verify_fatal=1'];
  const time = ['--exitall_on_error=1', '--time_based', '--runtime=2'];
  const codes: (number | null)[] = [];
  let isOver = false;
  const done = (async () => {
    do codes.push((await runBeside(folder, 'fio', ...job, ...check, ...time, ...more)).code);
    while (!isOver && codes.at(-1) === 0);
  })();
  return {
    end: async () => {
      isOver = true;
      await done;
      return codes;
    },
  };
}
