// Copies a file to several destinations with the promise form of dm-io. Each chunk is read once
// and then written to all destinations in a single request. That request has one region (a sector
// range on a device) and one error bit per destination.
//
//     node examples/mirrored-copy.js SRC DST1 DST2 [DST3...]
//
// A missing or empty destination grows to the size of SRC. An existing image or device keeps its
// size and any data beyond the last sector of SRC. If one destination fails, the failure and its
// offset are reported, and the copy continues on the others.
//
// The exit status is 0 if every copy is complete and durable, 1 if a destination failed, and 2 for
// a usage error or an unreadable SRC.
import { dmIoFlush, dmIoRead, dmIoWrite, errnoName, openDevice } from 'dmiod/node';

const CHUNK_SECTORS = 256; // 128 KiB. Failures are located to within one chunk.
const [src, ...names] = process.argv.slice(2);
if (names.length < 1 || names.length > 64) stop('usage: mirrored-copy.js SRC DST1 DST2 [DST3...]');

const source = openSource();
let targets = names.flatMap(openTarget);
const data = new Uint8Array(CHUNK_SECTORS * 512);
for (let sector = 0; sector < source.sectors && targets.length > 0; sector += CHUNK_SECTORS) {
  const count = Math.min(CHUNK_SECTORS, source.sectors - sector);
  const { ret } = await dmIoRead({ device: source, sector, count }, data);
  if (ret !== 0) stop(`${src}: cannot be read at byte ${sector * 512}`);
  const regions = targets.map((device) => ({ device, sector, count }));
  dropFailed(await dmIoWrite(regions, data), sector * 512);
}
dropFailed(await dmIoFlush(targets), source.sizeBytes);
process.exitCode = targets.length === names.length ? 0 : 1;

/** Reports the destinations whose error bits are set, and removes them from `targets`. */
function dropFailed({ errorBits, errnos }, byte) {
  for (const [i, { name, sizeBytes }] of targets.entries()) {
    if (!errorBits.test(i)) continue;
    const size = sizeBytes < source.sizeBytes ? ` (size: ${sizeBytes} bytes)` : '';
    console.error(`${name}: failed at byte ${byte}: ${errnoName(errnos[i])}${size}`);
  }
  targets = targets.filter((_, i) => !errorBits.test(i));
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
