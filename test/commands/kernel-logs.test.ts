// Tests that a mirror with the kernel's `core` or `disk` log does only what dm-mirror does, and that
// the advice for anything else works.
import { rmSync } from 'node:fs';

import {
  create,
  dmio,
  expectEqualData,
  expectPattern,
  expectRefused,
  legStates,
  ok,
  restart,
  start,
  status,
  waitForSync,
  write,
} from '../support/daemon/in-process.ts';

describe.each(['core', 'disk=log'])('a mirror with the log %s', (log) => {
  beforeEach(async () => {
    await start();
    await create('--log', log);
    await write(7, 0, 1);
  });

  it('refuses what dm-mirror cannot do, and accepts the rest', async () => {
    for (const command of [
      'leg add data c.img --create',
      'leg re-add data b.img',
      'leg replace data b.img c.img --create',
      'leg remove data b.img',
      'resize data',
      'set data --leg-timeout 5',
      'scrub data',
      'snapshot create data@mon',
      'backup data backups',
    ])
      await expectRefused(5, /dmio create data --mirror .* --from /, command);
    for (const command of ['suspend data', 'resume data', 'resync data --max-rate 50M'])
      await ok(command);
    expect(await status()).toMatchObject({ state: 'in-sync', legs: { length: 2 } });
    // The monthly scrub of all mirrors must not fail because of this one.
    expect((await dmio('scrub')).code).toBe(0);
  });

  it.each(['kept', 'lost'])(
    'becomes redundant again with the commands that the status suggests: leg %s',
    async (fate) => {
      await ok('leg fail data a.img');
      await write(8, 0, 1);
      await restart();
      expect((await status()).legs[0]?.recovery).toEqual({ code: 'needs-native-log' });
      const advice = /run dmio (remove .*), and then: dmio (.*)$/m.exec(await ok('status data'));
      await ok(advice?.[1] ?? '');
      if (fate === 'lost') rmSync('a.img');
      await ok((advice?.[2] ?? '').replace('LEG...', 'a.img'));
      await waitForSync();
      expect(await legStates()).toEqual(['b.img in-sync', 'a.img in-sync']);
      await expectPattern(8, 0, 1);
      expectEqualData('a.img', 'b.img');
      await ok('scrub data');
    },
  );
});
