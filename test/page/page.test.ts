// Our page in Debian's Cockpit, as people have it: a real browser, a running daemon, a leg that breaks.
import { readFileSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Page } from 'puppeteer-core';

import { createFaultyLeg } from '../support/process/faulty-leg.ts';
import { Cockpit } from './cockpit.ts';
import { Sandbox } from '../support/process/sandbox.ts';
import { DAEMON_ARGS, isReady, startProgram, startDaemon } from '../support/process/programs.ts';
import { runSync } from '../support/process/run.ts';
import { startFioTraffic } from '../support/process/fio-traffic.ts';
import { pollUntil } from '../support/util/poll.ts';

const sandbox = new Sandbox();
let cockpit: Cockpit | null = null;
afterEach(async () => {
  await cockpit?.stop();
  cockpit = null;
});

async function open(device = ''): Promise<Page> {
  cockpit ??= await Cockpit.start(sandbox.dir);
  return cockpit.open(device);
}

/** What the tests keep in a page. */
interface PageGlobals {
  /** When it has asked the daemon something: seconds by the browser's clock. */
  readonly questions: number[];
  readonly maps: string[];
}

/** From now on, and anew. */
async function recordRequests(page: Page): Promise<void> {
  await page.evaluate(() => {
    const isRecording = 'questions' in globalThis;
    Object.assign(globalThis, { questions: [] });
    if (isRecording) return;
    const { send } = WebSocket.prototype;
    WebSocket.prototype.send = function (data) {
      // Cockpit has commands of its own, without arguments.
      const isOurs = typeof data === 'string' && /"command":"[\w-]+","args"/.test(data);
      if (isOurs) (globalThis as unknown as PageGlobals).questions.push(Date.now() / 1000);
      send.call(this, data);
    };
  });
}

function getRequestTimes(page: Page): Promise<number[]> {
  return page.evaluate(() => (globalThis as unknown as PageGlobals).questions);
}

/** Watches for four questions: one page asks them all, and no more than a client who polls once a second. Which one? */
async function findPollingPage(pages: readonly Page[]): Promise<Page | undefined> {
  await Promise.all(pages.map(recordRequests));
  let requestTimes: number[][] = [];
  while (requestTimes.flat().length < 4) {
    await sleep(1000);
    requestTimes = await Promise.all(pages.map(getRequestTimes));
  }
  expect(requestTimes.filter((questions) => questions.length > 0)).toHaveLength(1);
  expect(minInterval(requestTimes.flat())).toBeGreaterThan(0.99);
  return pages[requestTimes.findIndex((questions) => questions.length > 0)];
}

function minInterval(times: readonly number[]): number {
  return Math.min(...times.slice(1).map((time, i) => time - (times[i] ?? NaN)));
}

/** Without what the browser takes to load any document: on a busy machine that alone is most of a second. */
const PAGE_CPU_METRICS = ['ScriptDuration', 'RecalcStyleDuration', 'LayoutDuration'];

/** Seconds of a processor that the page has taken since. */
async function startCpuTimer(page: Page, kinds = ['TaskDuration']): Promise<() => Promise<number>> {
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

/** Other work on the machine only adds to a cost, and so does a cold browser: the least of some tries counts. */
async function expectLessThan(limit: number, measure: () => Promise<number>): Promise<void> {
  let cost = await measure();
  for (let tries = 1; tries < 8 && cost >= limit; tries += 1) cost = await measure();
  expect(cost).toBeLessThan(limit);
}

it('a leg that breaks under traffic is seen at once, replaced by clicking, and the map fills', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', 64);
  const daemon = await startDaemon(sandbox.dir);
  const legs = ['--mirror', 'good.img', leg.path, '--size', '64M', '--assume-clean'];
  sandbox.ok('create', 'data', ...legs, '--region-size', '64K');
  // Holes are copied in no time.
  runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', 'write -P 7 0 64M', sandbox.exportUri('data'));
  const page = await open('data');
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  const clients = startFioTraffic(
    sandbox.dir,
    sandbox.exportUri('data'),
    '--size=64M',
    '--iodepth=4',
  );
  await daemon.waitUntil(() => sandbox.getStatus('data').connections > 0);

  // Within 2 seconds, also on a machine too busy to keep time: by the answer to its next question, a second later.
  await recordRequests(page);
  const shown = await page.evaluateHandle((selector) => {
    const after = new Promise<number>((resolve) => {
      new MutationObserver(() => {
        const { questions } = globalThis as unknown as PageGlobals;
        if (document.querySelector(selector) !== null) resolve(questions.length);
      }).observe(document, { subtree: true, attributes: true });
    });
    return { after };
  }, `[data-leg='${leg.path}'][data-state=failed]`);
  leg.injectFault();
  await daemon.waitUntil(() => sandbox.getStatus('data').state === 'degraded');
  const before = (await getRequestTimes(page)).length;
  expect(await shown.evaluate(({ after }) => after)).toBeLessThanOrEqual(before + 1);
  const statusText = await page.$eval('[role=status]', ({ textContent }) => textContent);
  expect(statusText).toMatch(
    /data is DEGRADED: \S+good\.img is the only in-sync leg\. \S+ has I\/O errors\. To replace it/,
  );

  // Each map that is shown.
  await page.evaluate(() => {
    const maps: string[] = [];
    Object.assign(globalThis, { maps });
    const sampleMap = (): void => {
      maps.push(document.querySelector('[data-map]')?.getAttribute('data-map') ?? '');
      requestAnimationFrame(sampleMap);
    };
    sampleMap();
  });
  // So that there is something to be seen.
  sandbox.ok('resync', 'data', '--min-rate', '1M', '--max-rate', '2M');
  // Not by its place: news may move it between the look and the click. In a dialog nothing moves by itself.
  await page.$eval(`button[aria-label='Replace: ${leg.path}']`, (button) => button.click());
  await page.waitForSelector('dialog[open]');
  await page.type('dialog input:not([type])', sandbox.path('new.img'));
  await page.click('dialog button[type=submit]');
  // As the command line refuses it, in its words.
  await page.waitForFunction(() =>
    document.querySelector('dialog [role=alert]')?.textContent?.includes('--create'),
  );
  await page.click('dialog input[type=checkbox]');
  await page.click('dialog button[type=submit]');
  await page.waitForSelector(`[data-leg$='new.img'][data-state=resyncing]`);
  await page.waitForFunction(() => {
    const { maps } = globalThis as unknown as PageGlobals;
    return new Set(maps.map((map) => map.split('x').length)).size > 3;
  });
  sandbox.ok('resync', 'data', '--max-rate', '1G');
  await page.waitForSelector(`[data-device=data][data-state=in-sync]`);
  expect(await page.$$(`[data-leg='${leg.path}']`)).toEqual([]);
  expect(new Set(await clients.stop())).toEqual(new Set([0]));
  await page.waitForFunction(
    () => !/x/.test(document.querySelector('[data-map]')?.getAttribute('data-map') ?? 'x'),
  );
  expect(minInterval(await getRequestTimes(page))).toBeLessThan(1.5);
});

it('can be read and used by all: narrow or wide, light or dark, by keys alone', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M');
  sandbox.ok('leg', 'fail', 'data', 'b.img');
  const page = await open('data');
  const axe = readFileSync(createRequire(import.meta.url).resolve('axe-core'), 'utf8');
  for (const width of [400, 1280]) {
    for (const value of ['light', 'dark']) {
      await page.setViewport({ width, height: 800 });
      await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value }]);
      await page.reload();
      await page.waitForSelector('.uplot');
      await page.evaluate(axe);
      const problems = await page.evaluate(async () => {
        const { axe: axeCore } = globalThis as unknown as {
          axe: {
            run(): Promise<{
              violations: readonly { id: string; nodes: readonly { html: string }[] }[];
            }>;
          };
        };
        const { violations } = await axeCore.run();
        const isWide = document.documentElement.scrollWidth > innerWidth;
        return [
          ...violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join()}`),
          ...(isWide ? ['wider than the window'] : []),
        ];
      });
      expect([width, value, problems]).toEqual([width, value, []]);
    }
  }
  // The figures of a leg change every second: its buttons must not run away from the mouse.
  const [before, after] = await page.$eval('.legs li', (leg) =>
    ['', ', 1.5 MiB out of sync'].map((suffix) => {
      leg.querySelector('.facts')?.append(suffix);
      return leg.querySelector('button')?.getBoundingClientRect().x;
    }),
  );
  expect(after).toBe(before ?? NaN);
  // Tab by tab to the button, and through the dialog.
  const focused = (): Promise<string | null> =>
    page.evaluate(() => document.activeElement?.getAttribute('aria-label') ?? null);
  while ((await focused()) !== `Re-add: ${sandbox.path('b.img')}`) await page.keyboard.press('Tab');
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
  // With the answer to its command, which a poll may overtake.
  await page.waitForFunction(() => document.querySelector('dialog') === null);
});

it('200 devices are shown quickly and cost little; ten pages ask no more than one', async () => {
  const devices = Array.from({ length: 200 }, (_, i) => {
    const legs = [sandbox.path(`a${i}.img`), sandbox.path(`b${i}.img`)];
    for (const leg of legs) writeFileSync(leg, Buffer.alloc(2 ** 16));
    return `[device.d${i}]\nmirror = ${JSON.stringify(legs)}\nsize = "64K"\n`;
  });
  const config = sandbox.path('dmiod.toml');
  writeFileSync(config, devices.join(''));
  const daemon = startProgram(sandbox.dir, ...DAEMON_ARGS, '--config', config);
  // On a busy machine so many take more than the usual minute.
  await daemon.waitUntil(() => isReady(daemon), 300_000);
  await pollUntil(() => sandbox.ok('status').startsWith('All devices are HEALTHY: 200 mirrors'), {
    intervalMs: 100,
  });
  const page = await open();
  await expectLessThan(1, async () => {
    const renderCpu = await startCpuTimer(page, PAGE_CPU_METRICS);
    await page.reload();
    await page.waitForFunction(() => document.querySelectorAll('[data-device]').length === 200);
    return renderCpu();
  });
  await expectLessThan(0.05, async () => {
    const idleCpu = await startCpuTimer(page);
    const startMs = performance.now();
    await findPollingPage([page]);
    return (await idleCpu()) / ((performance.now() - startMs) / 1000);
  });

  const pages = [page, ...(await Promise.all(Array.from({ length: 9 }, () => open())))];
  // A hidden page would not ask anyway.
  for (const tab of pages) expect(await tab.evaluate(() => document.hidden)).toBe(false);
  expect(await findPollingPage(pages)).toBe(page);

  // The same with another device open on each of them.
  for (const [i, tab] of pages.entries()) {
    await tab.evaluate((name) => (location.hash = `#/${name}`), `d${i}`);
  }
  for (const [i, tab] of pages.entries()) await tab.waitForSelector(`[data-device=d${i}] .uplot`);
  expect(await findPollingPage(pages)).toBe(page);

  // When it is closed another one goes on, for all.
  await page.close();
  sandbox.ok('leg', 'fail', 'd5', 'b5.img');
  for (const tab of pages.slice(1)) {
    await tab.waitForSelector('[data-device=d5][data-state=degraded]');
  }
}, 600_000);
