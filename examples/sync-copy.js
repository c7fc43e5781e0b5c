// Copies a file to several destinations with the synchronous dm-io API. Each call blocks until all
// of its regions (sector ranges on devices) have completed.
//
//     node examples/sync-copy.js SRC DST1 [DST2...]
//
// A chunk consists of 16 bio vectors of one page each. Each chunk is written to all destinations in
// one call, and then read back and compared with the source.
//
// The exit status is 0 if every copy is complete and durable, 1 if a destination failed, and 2 for
// a usage error or an unreadable SRC.
import { statSync } from 'node:fs';
import { BioVec, dmIo, DmIoCall, DmIoClient, dmIoGet, dmIoPut, dmIoSyncBvec } from 'dmiod/node';
import { errnoName, inParts, loop, openDevice, PAGE_SIZE, READ, REQ_OP, WRITE } from 'dmiod/node';

const PAGES = 16;
const PAGE_SECTORS = PAGE_SIZE / 512;
const [src, ...names] = process.argv.slice(2);
if (names.length < 1 || names.length > 64) stop('usage: sync-copy.js SRC DST1 [DST2...]');

const source = openSource();
let targets = names.flatMap(openTarget);
const sent = makePages();
const found = makePages();
dmIoGet(1);
for (let sector = 0; sector < source.sectors; sector += PAGES * PAGE_SECTORS) {
  const count = Math.min(PAGES * PAGE_SECTORS, source.sectors - sector);
  const { ret, errnos } = dmIoSyncBvec([{ device: source, sector, count }], READ, sent);
  if (ret !== 0) stop(`${src}: failed at byte ${sector * 512}: ${errnoName(errnos[0])}`);
  const regions = targets.map((device) => ({ device, sector, count }));
  dropFailed(dmIoSyncBvec(regions, WRITE, sent).errnos, sector);
  compare(sector, count);
}
const flush = Object.assign(new DmIoCall(), { op: REQ_OP.FLUSH, client: new DmIoClient(loop) });
const everything = targets.map((device) => ({ device, sector: 0, count: 0 }));
if (dmIo(flush, everything) !== 0) {
  const errnos = flush.regions.map(({ error }) => error);
  dropFailed(errnos, source.sectors);
}
dmIoPut(1);
process.exitCode = targets.length === names.length ? 0 : 1;

/**
 * Reports the destinations that failed at `sector`, and removes them from `targets`, so that they
 * get no further I/O. `errnos[i]` is the result for targets[i].
 */
function dropFailed(errnos, sector) {
  targets = targets.filter(({ name }, i) => {
    if (errnos[i] === 0) return true;
    console.error(`${name}: failed at byte ${sector * 512}: ${errnoName(errnos[i])}`);
    return false;
  });
}

/**
 * Reads `count` sectors back from sector `start`, and compares them with the source data in `sent`.
 * Each page is read from only one destination, and the destinations take turns. A destination whose
 * read fails or whose data differs is reported and removed from `targets`. The data of a character
 * device is not compared. `inParts` gives each page a separate position in the `found` buffer.
 */
function compare(start, count) {
  const alive = targets.filter(({ name }) => !statSync(name).isCharacterDevice());
  const parts = [];
  for (let done = 0; done < count && alive.length > 0; done += PAGE_SECTORS) {
    const device = alive[parts.length % alive.length];
    parts.push({ device, sector: start + done, count: Math.min(PAGE_SECTORS, count - done) });
  }
  for (const [n, part] of inParts(parts).entries()) {
    const { ret } = dmIoSyncBvec([part], READ, found); // A READ allows only one region.
    const bytes = part.count * 512;
    const differs = Buffer.compare(sent[n].page.slice(0, bytes), found[n].page.slice(0, bytes));
    if (ret === 0 && differs === 0) continue;
    console.error(`${part.device.name}: reads back differently at byte ${part.sector * 512}`);
    targets = targets.filter((device) => device !== part.device);
  }
}

/** Allocates the buffer for one chunk, as bio vectors of one page each. */
function makePages() {
  return Array.from({ length: PAGES }, () => new BioVec(new Uint8Array(PAGE_SIZE), 0, PAGE_SIZE));
}

function openSource() {
  try {
    return openDevice(src, { readOnly: true });
  } catch (error) {
    return stop(`${src}: ${error.code}`);
  }
}

/** Returns a list with the open destination, or reports the error and returns an empty list. */
function openTarget(name) {
  try {
    return [openDevice(name, { createBytes: source.sizeBytes })];
  } catch (error) {
    console.error(`${name}: failed at byte 0: ${error.code}`);
    return [];
  }
}

/** Prints an error message and exits with status 2. */
function stop(message) {
  console.error(message);
  process.exit(2);
}
