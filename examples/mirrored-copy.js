// Copies a file to several destinations with the asynchronous dm-io API. Each chunk is read once
// and then written to all destinations in a single request. That request has one region (a sector
// range on a device) and one error bit per destination.
//
//     node examples/mirrored-copy.js SRC DST1 DST2 [DST3...]
//
// A missing or empty destination grows to the size of SRC. An existing image or device keeps its
// size and any data beyond the end of SRC. If one destination fails, the copy continues on the
// others, and the failure and its offset are reported at the end.
//
// The exit status is 0 if every copy is complete and durable, 1 if a destination failed, and 2 for
// a usage error or an unreadable SRC.
import { dmIo, dmIoAsyncVm, DmIoClient, dmIoGet, dmIoPut, DmIoRequest } from 'dmiod/core';
import { errnoName, READ, REQ_OP, WRITE } from 'dmiod/core';
import { makeLoop, openFile } from './file-device.js';

const CHUNK_SECTORS = 256; // In sectors (128 KiB). Failures are located to within one chunk.
const LANES = 4; // Buffers that copy chunks concurrently. `dmIoGet(1)` reserves four requests.
const [src, ...names] = process.argv.slice(2);
if (names.length < 1 || names.length > 64) stop('usage: mirrored-copy.js SRC DST1 DST2 [DST3...]');

const loop = makeLoop();
const source = openFile(loop, src, 'r');
if (source.errno) stop(`${src}: ${errnoName(source.errno)}`);
const targets = names.map((name) => openFile(loop, name, 'r+', source.bytes));
const failures = new Map(); // Maps a destination's index to its first failed byte and the errno.
let next = 0;
let lanes = LANES;
dmIoGet(1, loop);
for (let i = 0; i < LANES; i += 1) copyNext({ data: new Uint8Array(CHUNK_SECTORS * 512) });

/**
 * Starts reading the next chunk of SRC into `chunk.data`, the buffer of one lane. If no data is
 * left, the lane is finished, and the last lane to finish flushes the destinations.
 */
function copyNext(chunk) {
  chunk.sector = next;
  chunk.count = Math.min(CHUNK_SECTORS, source.sectors - next);
  next += chunk.count;
  if (chunk.count > 0) {
    dmIoAsyncVm([{ device: source, ...chunk }], READ, chunk.data, onChunkRead, chunk);
  } else if (--lanes === 0) flushDestinations();
}

/**
 * Writes the chunk to the destinations that have not failed. Exits with status 2 if the read
 * failed.
 */
function onChunkRead(errorBits, chunk) {
  if (!errorBits.isEmpty) stop(`${src}: cannot be read at byte ${chunk.sector * 512}`);
  dmIoAsyncVm(makeRegions(chunk), WRITE, chunk.data, onChunkWritten, chunk);
}

/**
 * Returns one region per destination. A failed destination gets an empty region, which dm-io skips,
 * so that error bit i always refers to names[i].
 */
function makeRegions({ sector, count }) {
  return targets.map((device, i) => ({ device, sector, count: failures.has(i) ? 0 : count }));
}

/** Records the destinations that failed, and reuses the buffer for the next chunk. */
function onChunkWritten(errorBits, chunk, { regions }) {
  for (let i = 0; i < targets.length; i += 1) {
    if (!errorBits.test(i)) continue;
    const byte = Math.min(chunk.sector * 512, failures.get(i)?.byte ?? Infinity);
    failures.set(i, { byte, errno: regions[i].error });
  }
  copyNext(chunk);
}

/**
 * Starts one FLUSH request for all destinations, including failed ones, which calls `report` when
 * it completes.
 */
function flushDestinations() {
  const flush = Object.assign(new DmIoRequest(), {
    op: REQ_OP.FLUSH,
    client: new DmIoClient(loop),
  });
  flush.owner = { dmIoDone: report };
  dmIo(flush, makeRegions({ sector: 0, count: 0 }));
}

/**
 * Prints each destination that failed during the copy or the final flush, and sets the exit status
 * to 1 if any did. Then releases the requests that `dmIoGet` reserved.
 */
function report({ regions }) {
  for (const [i, name] of names.entries()) {
    const { byte = source.bytes, errno = regions[i].error } = failures.get(i) ?? {};
    const end = targets[i].bytes < source.bytes ? ` (size: ${targets[i].bytes} bytes)` : '';
    if (errno === 0) continue;
    console.error(`${name}: failed at byte ${byte}: ${errnoName(errno)}${end}`);
    process.exitCode = 1;
  }
  dmIoPut(1);
}

/** Prints an error message and exits with status 2. */
function stop(message) {
  console.error(message);
  process.exit(2);
}
