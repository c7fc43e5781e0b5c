/*
 * Fuzzes what backups and replications read from untrusted places: the files of a backup directory,
 * and the replies of a replication's source. The limits are those of untrusted.test.ts.
 */
import { readFileSync, writeFileSync } from 'node:fs';
import type { Socket } from 'node:net';

import type { Prng } from '../../support/util/prng.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { BackupReport } from '../../../core/control/transfers.ts';
import { parseManifest } from '../../../cli/local/transfer/manifest.ts';
import { NbdSource, parseSourceUri } from '../../../cli/local/transfer/nbd-source.ts';
import { toDryRun } from '../../../cli/local/transfer/overwritten.ts';
import { holdingState } from '../../../cli/local/transfer/plan.ts';
import { transfer } from '../../../cli/local/transfer/transfer.ts';
import { ok, path, startMirror, write } from '../../support/daemon/in-process.ts';
import { withHostileSource, type Lies } from '../../support/nbd/hostile-source.ts';
import { assertThat } from '../../support/fuzz/finding.ts';
import { checkStrings, fuzz, generateText, runChecked } from '../../support/fuzz/limits.ts';
import { mutateBytes } from '../../support/fuzz/mutate.ts';

const NUMBERS = [-1, 0, 1, 0.5, 512, 4096, 2 ** 24, 2 ** 52, 2 ** 53 - 1, 8.64e15 + 1, 1e308];
const BASE_ID = '00000000-0000-4000-8000-000000000001';
const NEXT_ID = '00000000-0000-4000-8000-000000000002';

/** Returns JSON in which some values have been replaced, or some bytes changed. */
function mutateJson(prng: Prng, text: string): Buffer {
  if (prng.ratio(1, 5)) return Buffer.from(mutateBytes(prng, new TextEncoder().encode(text)));
  const replace = (key: string, value: unknown): unknown => {
    if (key === '' || !prng.ratio(1, 16)) return value;
    const others = [null, undefined, [], { cache: ['/etc/x=none'] }, generateText(prng), BASE_ID];
    return typeof value === 'number' && prng.ratio(3, 4) ? prng.pick(NUMBERS) : prng.pick(others);
  };
  return Buffer.from(JSON.stringify(JSON.parse(text), replace));
}

it('parses crafted manifests, and lists, verifies, restores and continues their backups', async () => {
  await startMirror();
  await write(1, 0, 1);
  const backUp = async () => JSON.parse(await ok('backup data bk --keep 1 --json')) as BackupReport;
  await backUp();
  const { image } = await backUp();
  const manifest = readFileSync(`${image}.json`, 'utf8');
  const parsed = await fuzz(1500, async (prng, stats) => {
    const text = mutateJson(prng, manifest).toString();
    const result = await Promise.resolve(text)
      .then(parseManifest)
      .catch(() => null);
    checkStrings(result);
    assertThat(result?.options.cache === undefined, 'accepted an option that names a path');
    stats.count(result === null ? 'invalid' : 'valid');
  });
  expect(parsed.toSorted()).toEqual(['invalid', 'valid']);
  const state = { ranges: [{ endBytes: 2 ** 24, checkpointId: BASE_ID }], copyingId: BASE_ID };
  const work = JSON.stringify({ ...parseManifest(manifest), state });
  const reached = await fuzz(12, async (prng, stats) => {
    writeFileSync(`${image}.json`, mutateJson(prng, manifest));
    writeFileSync('bk/next.part.json', mutateJson(prng, work));
    await runChecked(stats, 'backup --list', 'bk', ...prng.pick([[], ['--json']]));
    await runChecked(stats, 'verify', image);
    await runChecked(stats, 'restore', image, 'data');
    await runChecked(stats, 'backup', 'data', 'bk');
  });
  const required = ['backup --list 0', 'verify 0', 'verify 13', 'restore 0', 'backup 0'];
  expect(reached).toEqual(expect.arrayContaining(required));
});

function generateLies(prng: Prng): Lies {
  const extentBytes = prng.pick([undefined, undefined, 0, 1, 512, 4096, 2 ** 20, 2 ** 32 - 512]);
  const victim = prng.below(24);
  let replies = 0;
  const send = (socket: Socket, reply: Buffer): void => {
    if (replies++ !== victim) return void socket.write(reply);
    const head = mutateBytes(prng, Uint8Array.from(reply.subarray(0, 256)));
    // Hang up afterward, because a truncated reply would only wait for the timeout.
    socket.write(Buffer.concat([head, reply.subarray(256)]));
    socket.end();
  };
  return {
    id: NEXT_ID,
    earlierIds: prng.pick([[], [BASE_ID], [NEXT_ID, BASE_ID], [generateText(prng)]]),
    time: prng.ratio(1, 10) ? generateText(prng) : prng.pick(['2026-01-01', '+275760-09-13']),
    fields: prng.pick(['', ' block-size=3', ` checksums=${generateText(prng)}`]),
    sizeBytes: extentBytes === undefined ? prng.pick([0, 1, 2 ** 24, 2 ** 36]) : 2 ** 18,
    ...(extentBytes !== undefined && { getExtentBytes: () => extentBytes }),
    send,
  };
}

it('copies from a lying source, or fails with a proper error', async () => {
  const blank = { listData: () => Promise.resolve([]), read: () => Promise.resolve([]) };
  const copy = async (uri: string, { sizeBytes = 0 }: Lies): Promise<void> => {
    const source = await NbdSource.open(parseSourceUri(uri));
    checkStrings([source.checkpoint, source.settings, source.exportName]);
    // The work rightly grows with the size, which a mutation can raise to petabytes.
    if (source.sizeBytes > Math.max(sizeBytes, 2 ** 24)) {
      source.close();
      return;
    }
    const dryRun = toDryRun(source, blank, ({ offsetBytes, lengthBytes }) => {
      assertThat(offsetBytes + lengthBytes <= source.sizeBytes, 'wrote beyond the end');
    });
    const target = { ...dryRun, state: holdingState(BASE_ID, source.sizeBytes) };
    // Without the context for holes, the client rightly reads everything that the source claims.
    const copying =
      source.sizeBytes > 2 ** 24 ? source.countNewerBytes() : transfer(source, target);
    await copying.finally(() => source.close());
  };
  const reached = await fuzz(150, async (prng, stats) => {
    const lies = generateLies(prng);
    const outcome = await withHostileSource(path('evil.sock'), lies, (uri) => copy(uri, lies)).then(
      () => 'copied',
      (error: unknown) => {
        if (!(error instanceof ControlError)) throw error;
        checkStrings(error.message);
        return error.message.includes('protocol error') ? 'protocol error' : error.code;
      },
    );
    stats.count(outcome);
  });
  expect(reached.toSorted()).toEqual(['copied', 'io', 'no-snapshot', 'protocol error']);
});
