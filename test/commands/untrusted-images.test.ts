// Tests commands on legs whose superblocks were crafted by an attacker. test/integration/fuzz/untrusted.test.ts
// covers the parsers with random input.
import { writeFileSync } from 'node:fs';

import { SCRIPTS } from '../../cli/help/completion.ts';
import { shellQuote } from '../../core/control/shell-quote.ts';
import { writeCraftedImage } from '../support/crafted-image.ts';
import { dmio, examine, expectRefused, ok, path, start } from '../support/daemon/in-process.ts';
import { runSync } from '../support/process/run.ts';
import { makeLegEntry, makeSuperblock } from '../unit/mirror/superblock-builders.ts';

const SHELL_NAME = String.raw`data$(echo ran) \';x`;

/** Returns a superblock for 64 legs and `regions` regions of 1 KiB. */
function makeWideSuperblock(regions: number): ReturnType<typeof makeSuperblock> {
  return makeSuperblock(0, {
    regionSectors: 2,
    dataSectors: 2 * regions,
    deviceSectors: 3 * regions,
    legs: Array.from({ length: 64 }, (_, slot) => makeLegEntry(slot, slot ? 'failed' : 'in-sync')),
  });
}

it('refuses to assemble an image that demands too much memory, and examines it within bounds', async () => {
  writeCraftedImage('a.img', makeWideSuperblock(2 ** 25));
  await start();
  await expectRefused(1, /needs about 3\.5\d* GiB of memory.*--no-memory-limit/, 'assemble a.img');
  expect((await examine('a.img')).map).toMatchObject({ dirty: 2 ** 25, lacks: [] });
});

it('lifts the memory limit without skipping an unusable leg', async () => {
  writeCraftedImage('a.img', makeWideSuperblock(5 * 2 ** 19));
  writeFileSync('blank.img', Buffer.alloc(2 ** 20));
  await start();
  await expectRefused(1, '--no-memory-limit', 'assemble a.img blank.img');
  await expectRefused(5, /blank\.img.*--force/, 'assemble a.img blank.img --no-memory-limit');
});

it('replaces C0, DEL, C1 and bidirectional controls in the names of an image', async () => {
  const mirrorName = 'a\u001bb\u007fc\u009bd\u202ee\u2066f\u2028g';
  writeCraftedImage('a.img', makeSuperblock(0, { mirrorName }));
  await start();
  expect(await ok('examine a.img')).toContain('a?b?c?d?e?f?g');
  await ok('assemble a.img --degraded');
  expect(await ok('ls')).toContain('a?b?c?d?e?f?g');
});

it('quotes a name from an image in suggested commands', async () => {
  writeCraftedImage('a.img', makeSuperblock(0, { mirrorName: SHELL_NAME }));
  await start();
  await ok('assemble a.img --degraded');
  await ok('suspend', SHELL_NAME);
  const quoted = shellQuote(SHELL_NAME);
  expect(runSync(path('.'), 'sh', '-c', `printf %s ${quoted}`).stdout).toBe(SHELL_NAME);
  expect((await dmio('scrub', SHELL_NAME)).stderr).toContain(`dmio resume ${quoted}`);
  const duplicate = await dmio('create --linear b.img --size 1M', SHELL_NAME);
  expect(duplicate.stderr).toContain(`dmio remove ${quoted}`);
});

it('completes a device name in bash as one literal word', () => {
  writeFileSync('candidates', `${SHELL_NAME}\tdevice\nother\tdevice\n`);
  const script = `${SCRIPTS.bash}
    dmio() { cat candidates; }
    COMP_WORDS=(dmio status da) COMP_CWORD=2; _dmio
    eval "printf '[%s]' \${COMPREPLY[*]}"`;
  expect(runSync(path('.'), 'bash', '-c', script).stdout).toBe(`[${SHELL_NAME}]`);
});
