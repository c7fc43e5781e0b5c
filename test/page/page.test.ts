// Our page in Debian's Cockpit, as people have it: a real browser, a running daemon, a leg that breaks.
import { readFileSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Page } from 'puppeteer-core';

import { breakableLeg } from '../support/bad-leg.ts';
import { Cockpit } from './cockpit.ts';
import { Place } from '../support/place.ts';
import { startDaemon } from '../support/programs.ts';
import { run } from '../support/run.ts';
import { traffic } from '../support/traffic.ts';

const place = new Place();
let cockpit: Cockpit | null = null;
afterEach(async () => {
  await cockpit?.stop();
  cockpit = null;
});

async function open(device = ''): Promise<Page> {
  cockpit ??= await Cockpit.start(place.folder);
  return cockpit.open(device);
}

/** When the page asks the daemon something, from now on: seconds by the browser's clock. */
async function questionsOf(page: Page): Promise<number[]> {
  const questions: number[] = [];
  const session = await page.createCDPSession();
  await session.send('Network.enable');
  session.on('Network.webSocketFrameSent', ({ timestamp, response: { payloadData } }) => {
    // Cockpit has commands of its own, without arguments.
    if (/"command":"[\w-]+","args"/.test(payloadData)) questions.push(timestamp);
  });
  return questions;
}

/** How many more that are than a client asks in that time who polls once a second. */
function beyondOneClient(questions: readonly number[]): number {
  return questions.length - Math.round(Math.max(...questions) - Math.min(...questions)) - 1;
}

/** Without what the browser takes to load any document: on a busy machine that alone is most of a second. */
const OWN_WORK = ['ScriptDuration', 'RecalcStyleDuration', 'LayoutDuration'];

/** Seconds of a processor that the page has taken since. */
async function stopwatchOf(page: Page, kinds = ['TaskDuration']): Promise<() => Promise<number>> {
  const session = await page.createCDPSession();
  await session.send('Performance.setTimeDomain', { timeDomain: 'threadTicks' });
  await session.send('Performance.enable');
  const total = async (): Promise<number> => {
    const { metrics } = await session.send('Performance.getMetrics');
    const values = kinds.map((kind) => metrics.find(({ name }) => name === kind)?.value ?? NaN);
    return values.reduce((sum, value) => sum + value);
  };
  const before = await total();
  return async () => (await total()) - before;
}

it('a leg that breaks under traffic is seen at once, replaced by clicking, and the map fills', async () => {
  const leg = await breakableLeg(place.folder, 'bad', 'pwrite', 64);
  const daemon = await startDaemon(place.folder);
  const legs = ['--mirror', 'good.img', leg.path, '--size', '64M', '--assume-clean'];
  place.ok('create', 'data', ...legs, '--region-size', '64K');
  // Holes are copied in no time.
  run(place.folder, 'qemu-io', '-f', 'raw', '-c', 'write -P 7 0 64M', place.uriOf('data'));
  const page = await open('data');
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  const clients = traffic(place.folder, place.uriOf('data'), '--size=64M', '--iodepth=4');
  await daemon.until(() => place.statusOf('data').connections > 0);

  leg.break();
  await daemon.until(() => place.statusOf('data').state === 'degraded');
  const seenMs = performance.now();
  await page.waitForSelector(`[data-leg='${leg.path}'][data-state=failed]`);
  expect(performance.now() - seenMs).toBeLessThan(2000);
  const says = await page.$eval('[role=status]', ({ textContent }) => textContent);
  expect(says).toMatch(
    /data is safe on \S+good\.img only\. \S+ answers with I\/O errors\. Replace it/,
  );

  // Each map that is shown.
  await page.evaluate(() => {
    const maps: string[] = [];
    Object.assign(globalThis, { maps });
    const look = (): void => {
      maps.push(document.querySelector('[data-map]')?.getAttribute('data-map') ?? '');
      requestAnimationFrame(look);
    };
    look();
  });
  // So that there is something to be seen.
  place.ok('resync', 'data', '--max-rate', '10M');
  await page.click(`button[aria-label='Replace: ${leg.path}']`);
  await page.type('dialog input:not([type])', place.path('new.img'));
  await page.click('dialog button[type=submit]');
  // As the command line refuses it, in its words.
  await page.waitForFunction(() =>
    document.querySelector('dialog [role=alert]')?.textContent?.includes('--create'),
  );
  await page.click('dialog input[type=checkbox]');
  await page.click('dialog button[type=submit]');
  await page.waitForSelector(`[data-leg$='new.img'][data-state=resyncing]`);
  await page.waitForSelector(`[data-device=data][data-state=in-sync]`, { timeout: 60_000 });
  expect(await page.$$(`[data-leg='${leg.path}']`)).toEqual([]);
  expect(new Set(await clients.end())).toEqual(new Set([0]));
  await page.waitForFunction(
    () => !/x/.test(document.querySelector('[data-map]')?.getAttribute('data-map') ?? 'x'),
  );
  const lacking = await page.evaluate(() => {
    const { maps } = globalThis as unknown as { maps: readonly string[] };
    return [...new Set(maps.map((map) => map.split('x').length - 1))];
  });
  expect(lacking.length).toBeGreaterThan(3);
});

it('can be read and used by all: narrow or wide, light or dark, by keys alone', async () => {
  await startDaemon(place.folder);
  place.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M');
  place.ok('leg', 'fail', 'data', 'b.img');
  const page = await open('data');
  const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core'), 'utf8');
  for (const width of [400, 1280]) {
    for (const value of ['light', 'dark']) {
      await page.setViewport({ width, height: 800 });
      await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value }]);
      await page.reload();
      await page.waitForSelector('.uplot');
      await page.evaluate(axe);
      const found = await page.evaluate(async () => {
        const { axe: judge } = globalThis as unknown as {
          axe: {
            run(): Promise<{
              violations: readonly { id: string; nodes: readonly { html: string }[] }[];
            }>;
          };
        };
        const { violations } = await judge.run();
        const isWide = document.documentElement.scrollWidth > innerWidth;
        return [
          ...violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join()}`),
          ...(isWide ? ['wider than the window'] : []),
        ];
      });
      expect([width, value, found]).toEqual([width, value, []]);
    }
  }
  // Tab by tab to the button, and through the dialog.
  const focused = (): Promise<string | null> =>
    page.evaluate(() => document.activeElement?.getAttribute('aria-label') ?? null);
  while ((await focused()) !== `Bring back: ${place.path('b.img')}`)
    await page.keyboard.press('Tab');
  await page.keyboard.press('Enter');
  await page.waitForSelector('dialog[open]');
  while (
    !(await page.$eval(
      'dialog',
      (dialog) => dialog.querySelector('.go') === document.activeElement,
    ))
  ) {
    await page.keyboard.press('Tab');
  }
  await page.keyboard.press('Enter');
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  expect(await page.$('dialog')).toBeNull();
});

it('200 devices are shown quickly and cost little; ten pages ask no more than one', async () => {
  const devices = Array.from({ length: 200 }, (_, i) => {
    const legs = [place.path(`a${i}.img`), place.path(`b${i}.img`)];
    for (const leg of legs) writeFileSync(leg, Buffer.alloc(2 ** 16));
    return `[device.d${i}]\nmirror = ${JSON.stringify(legs)}\nsize = "64K"\n`;
  });
  const config = place.path('dmiod.toml');
  writeFileSync(config, devices.join(''));
  await startDaemon(place.folder, '--config', config);
  while (!place.ok('status').startsWith('All is well: 200 mirrors')) await sleep(100);
  const page = await open();
  const shown: number[] = [];
  // The browser compiles what it has seen once.
  for (let i = 0; i < 3; i += 1) {
    const toShow = await stopwatchOf(page, OWN_WORK);
    await page.reload();
    await page.waitForFunction(() => document.querySelectorAll('[data-device]').length === 200);
    shown.push(await toShow());
  }
  expect(Math.min(...shown)).toBeLessThan(1);

  const pages = [page, ...(await Promise.all(Array.from({ length: 9 }, () => open())))];
  const asked = await Promise.all(pages.map(questionsOf));
  const toKeep = await stopwatchOf(page);
  const beganMs = performance.now();
  while (asked.flat().length < 4) await sleep(100);
  const seconds = (performance.now() - beganMs) / 1000;
  expect(asked.filter((questions) => questions.length > 0)).toHaveLength(1);
  expect(beyondOneClient(asked.flat())).toBeLessThanOrEqual(0);
  expect(await toKeep()).toBeLessThan(0.05 * seconds);

  // The same with a device open on each of them: one asks for the devices, one for what the open one shows besides.
  for (const each of pages) await each.evaluate(() => (location.hash = '#/d0'));
  for (const each of pages) await each.waitForSelector('.uplot');
  for (const questions of asked) questions.length = 0;
  while (asked.flat().length < 10) await sleep(100);
  expect(asked.filter((questions) => questions.length > 0).length).toBeLessThan(3);
  // Every 15 s the map, the history and the events are asked for anyway.
  expect(beyondOneClient(asked.flat())).toBeLessThanOrEqual(3);
});
