/*
 * Fuzzes the code that parses disk images and NBD handshakes. The inputs have valid checksums and
 * framing, as an attacker's would, so that the mutations reach the fields behind those checks.
 *
 * Every seed must stay within limits on CPU time and memory, must fail only with a proper error, and
 * must not get a control character into any output.
 */
import { closeSync, openSync, writeSync } from 'node:fs';

import { crc32c } from '../../../core/base/crc32c.ts';
import type { Prng } from '../../support/util/prng.ts';
import { SECTOR_SIZE } from '../../../core/base/units.ts';
import { computeMirrorTag, sealBitmapSector } from '../../../core/mirror/format/bitmap-format.ts';
import { countRegions } from '../../../core/mirror/format/describe.ts';
import {
  computeBitmapLayout,
  computeMinLegSectors,
  locateBitmap,
  locateChecksums,
} from '../../../core/mirror/format/layout.ts';
import {
  decodeSuperblock,
  encodeSuperblock,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { ClientHandshake } from '../../../core/nbd/client-handshake.ts';
import { INFO, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { writeGreeting, writeInfoExport, writeOptionReply } from '../../../core/nbd/wire.ts';
import { encodeWriter } from '../../../core/nbd/writer.ts';
import { writeCraftedImage } from '../../support/crafted-image.ts';
import { dmio, log, start } from '../../support/daemon/in-process.ts';
import { concatBytes } from '../../support/util/hex.ts';
import { makeLegEntry, makeSuperblock } from '../../unit/mirror/superblock-builders.ts';
import { assertThat, FuzzStats } from '../../support/fuzz/finding.ts';
import { checkStrings, fuzz, generateText, runChecked } from '../../support/fuzz/limits.ts';
import { mutateBytes, randomBytes } from '../../support/fuzz/mutate.ts';

function generateSuperblock(prng: Prng): Superblock {
  const isHuge = prng.ratio(1, 25);
  const regionSectors = isHuge ? 2 : prng.pick([1, 2, 8, 1024, 2 ** 21, 2 ** 31]);
  const dataSectors = isHuge ? 2 ** 25 : prng.pick([1, 7, 1000, 8192]);
  const legs = Array.from({ length: isHuge ? 64 : prng.pick([1, 2, 2, 3, 64]) }, (_, slot) => {
    const state = slot === 0 ? 'in-sync' : prng.pick(['in-sync', 'resyncing', 'failed'] as const);
    const replaces = prng.ratio(1, 8) ? prng.below(4) : null;
    return makeLegEntry(slot, state, { name: generateText(prng), replaces });
  });
  return makeSuperblock(0, {
    ...{ regionSectors, dataSectors, legs, mirrorName: generateText(prng) },
    ...{ clean: prng.ratio(1, 2), zeroed: prng.ratio(1, 2), hasChecksums: prng.ratio(3, 4) },
    deviceSectors: computeMinLegSectors(dataSectors, regionSectors),
    generation: prng.pick([5, 5, 5, 5, 0, 2 ** 52 - 1, 2 ** 53 - 1]),
  });
}

/** Overwrites up to three fields of the header or the first leg entries, and repairs the checksum. */
function mutateSuperblock(prng: Prng, bytes: Uint8Array): void {
  const view = new DataView(bytes.buffer);
  for (let i = prng.below(4); i > 0; i -= 1) {
    const value = prng.pick([0, 1, 64, 0x9bc2, 0xffff, 2 ** 21 - 1, 2 ** 32 - 1, prng.u32()]);
    view.setUint32(2 * prng.between(10, 376), value, true);
  }
  view.setUint32(8, 0, true);
  view.setUint32(8, crc32c(bytes), true);
}

/** Fills the start of the bitmap and checksum areas with random, mostly well-sealed sectors. */
function writeRandomAreas(prng: Prng, file: string, superblock: Superblock): void {
  const { deviceSectors, mirrorUuid } = superblock;
  const regions = countRegions(superblock);
  const fd = openSync(file, 'r+');
  for (let i = 0; i < Math.min(8, computeBitmapLayout(regions).totalSectors); i += 1) {
    const sector = randomBytes(prng, SECTOR_SIZE).map((byte) => byte % prng.pick([2, 2, 2, 256]));
    if (prng.ratio(7, 8)) sealBitmapSector(sector, 0, i, computeMirrorTag(mirrorUuid), prng.u32());
    writeSync(fd, sector, 0, SECTOR_SIZE, (locateBitmap(deviceSectors, regions) + i) * SECTOR_SIZE);
  }
  const area = locateChecksums(deviceSectors, superblock);
  if (area !== null) writeSync(fd, randomBytes(prng, 64), 0, 64, area.firstSector * SECTOR_SIZE);
  closeSync(fd);
}

it('decodes crafted superblocks into printable text and counters that can still grow', async () => {
  const reached = await fuzz(1500, (prng, stats) => {
    const superblock = generateSuperblock(prng);
    const bytes = new Uint8Array(8192);
    encodeSuperblock(superblock, bytes, 0);
    mutateSuperblock(prng, bytes);
    const decoded = decodeSuperblock(bytes, 0, superblock.deviceSectors);
    checkStrings(decoded);
    stats.count(decoded.kind);
    if (decoded.kind !== 'valid') return;
    const { sequence, generation } = decoded.superblock;
    assertThat(Number.isSafeInteger(Math.max(sequence, generation) + 2 ** 48), 'counter overflow');
  });
  expect(reached).toEqual(expect.arrayContaining(['valid', 'invalid']));
});

it('examines, verifies and assembles images with crafted superblocks, bitmaps and checksums', async () => {
  await start();
  const reached = await fuzz(60, async (prng, stats) => {
    const mirrorUuid = `${prng.u32().toString(16).padStart(8, '0')}-0000-4000-8000-000000000000`;
    const superblock = { ...generateSuperblock(prng), mirrorUuid };
    const file = `${mirrorUuid}.img`;
    writeCraftedImage(file, superblock, (bytes) => mutateSuperblock(prng, bytes));
    writeRandomAreas(prng, file, superblock);
    await runChecked(stats, 'examine', file, ...prng.pick([[], ['--json']]));
    await runChecked(stats, 'verify', file);
    if (!(await runChecked(stats, 'assemble', file, '--degraded'))) return;
    await runChecked(stats, 'status', ...prng.pick([['--verbose'], ['--json']]));
    const { devices } = JSON.parse((await dmio('ls --json')).stdout) as {
      devices: { name: string }[];
    };
    for (const { name } of devices) await runChecked(stats, 'remove', name, '--force');
  });
  await runChecked(new FuzzStats(), 'events');
  checkStrings(log.lines.split('\n'));
  const required = ['examine 0', 'examine 1', 'verify 13', 'assemble 0', 'assemble 1', 'remove 0'];
  expect(reached).toEqual(expect.arrayContaining(required));
});

function buildBytes(length: number, write: (view: DataView) => void): Uint8Array {
  const bytes = new Uint8Array(length);
  write(new DataView(bytes.buffer));
  return bytes;
}

function buildReply(option: number, type: number, ...parts: Uint8Array[]): Uint8Array {
  const data = concatBytes(...parts);
  const header = buildBytes(20, (view) => writeOptionReply(view, 0, option, type, data.length));
  return concatBytes(header, data);
}

/** Returns a server's side of a handshake, with hostile text in every field that carries text. */
function generateHandshake(prng: Prng): Uint8Array {
  const text = (): Uint8Array => new TextEncoder().encode(generateText(prng));
  const info = (type: number, ...parts: Uint8Array[]): Uint8Array =>
    buildReply(
      OPTION.GO,
      REPLY.INFO,
      buildBytes(2, (view) => view.setUint16(0, type)),
      ...parts,
    );
  const refuse = (option: number): Uint8Array =>
    buildReply(
      option,
      prng.pick([REPLY.ERR_POLICY, REPLY.ERR_TAKEN_OVER, REPLY.ERR_NOT_YET]),
      text(),
    );
  const host = prng.ratio(1, 2) ? 'host' : generateText(prng);
  return concatBytes(
    buildBytes(18, (view) => writeGreeting(view, 0, 3)),
    prng.ratio(1, 8) ? refuse(OPTION.WRITER) : buildReply(OPTION.WRITER, REPLY.ACK),
    buildReply(OPTION.STRUCTURED_REPLY, REPLY.ERR_UNSUP, text()),
    buildReply(
      OPTION.GO,
      REPLY.INFO,
      buildBytes(12, (view) => writeInfoExport(view, 0, 4096, 1)),
    ),
    ...Array.from({ length: prng.pick([1, 1, 1, 70]) }, () => info(INFO.NAME, text())),
    info(INFO.OWNER, Uint8Array.of(1), encodeWriter({ ...WRITER, host })),
    prng.ratio(1, 4) ? refuse(OPTION.GO) : buildReply(OPTION.GO, REPLY.ACK),
  );
}

const ID = '0123456789abcdef';
const WRITER = { id: ID, activation: ID, number: 1, host: 'here', intent: 'claim' } as const;

it('keeps control characters from an NBD server out of the result of the handshake', async () => {
  const reached = await fuzz(1500, (prng, stats) => {
    const valid = generateHandshake(prng);
    const bytes = prng.ratio(1, 2) ? valid : mutateBytes(prng, valid);
    const client = new ClientHandshake('data', { write: () => undefined }, false, WRITER);
    client.consume(bytes, 0, bytes.length);
    checkStrings([client.failure, client.serverInfo]);
    stats.count(client.errorReply === 0 ? client.state : 'refused');
  });
  expect(reached).toEqual(expect.arrayContaining(['TRANSMISSION', 'CLOSED', 'refused']));
});
