import { fail, type Checker } from './checker.ts';

/** It looks at each write of a dead daemon as it lands; the fence it judges is `World.fence`. */
export const fencingChecker: Checker = {
  name: 'I12',
  description: 'no write of an earlier daemon lands after the first acknowledgement of a later one',
};

export function checkOrphanedWrite(disk: string, block: number, successorHasAcked: boolean): void {
  if (successorHasAcked) fail(fencingChecker, `${disk}: a dead daemon has written block ${block}`);
}
