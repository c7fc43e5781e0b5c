// An NBD server with a sector that becomes unreadable, like that of a worn disk. Importing this
// module registers a hook that stops all such servers after each test.
import { existsSync, writeFileSync } from 'node:fs';
import { basename, dirname } from 'node:path';

import { createNbdkit, type ServerProcess } from './nbd-servers.ts';

const servers: ServerProcess[] = [];

afterEach(async () => {
  for (const server of servers.splice(0)) await server.kill();
});

/**
 * Exports `file`, given as an absolute path, with nbdkit. After `damage`, each read that includes
 * `sector` fails with EIO after `retrySeconds`, until a write to that sector repairs it.
 */
export async function serveWithBadSector(
  file: string,
  sector: number,
  retrySeconds = 0,
): Promise<{ readonly uri: string; damage(): void; isDamaged(): boolean }> {
  const trigger = `${file}.bad`;
  const offset = sector * 512;
  const hitsSector = `[ -e ${trigger} ] && [ $4 -le ${offset} ] && [ $(($4 + $3)) -gt ${offset} ]`;
  const server = createNbdkit(
    dirname(file),
    basename(file),
    'eval',
    'thread_model=echo parallel',
    `get_size=stat -c %s ${file}`,
    `pread=if ${hitsSector}; then sleep ${retrySeconds}; echo EIO bad sector >&2; exit 1; fi
       dd if=${file} bs=64K skip=$4 count=$3 iflag=skip_bytes,count_bytes status=none`,
    `pwrite=if ${hitsSector}; then rm -f ${trigger}; fi
       dd of=${file} bs=64K seek=$4 oflag=seek_bytes conv=notrunc status=none`,
    'flush=exit 0',
  );
  servers.push(await server.start());
  return {
    uri: `nbd+unix:///?socket=${file}.sock`,
    damage: () => writeFileSync(trigger, ''),
    isDamaged: () => existsSync(trigger),
  };
}
