// Tests dmiod's page in the Cockpit web console end to end, with Debian's Cockpit, headless
// Chromium and a real daemon.
//
// The page polls the daemon once a second. If it is open in several windows, one of them polls for
// all. The region map is the page's picture of which parts of a mirror are in sync. `sandbox.ok`
// runs a `dmio` command that must succeed.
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

/**
 * Opens the page in a new window, with the details of `device` if given. Starts Cockpit and the
 * browser on a test's first call.
 */
async function open(device = ''): Promise<Page> {
  cockpit ??= await Cockpit.start(sandbox.dir);
  return cockpit.open(device);
}

/** Globals that the tests install in the browser page. */
interface PageGlobals {
  /**
   * The times at which the page sent a request to the daemon, in seconds on the browser's clock.
   */
  readonly requestTimes: number[];
  /** The region map at each animation frame. An `x` marks a part that is out of sync. */
  readonly maps: string[];
}

/**
 * Starts recording the times of the page's requests to the daemon, and discards any earlier
 * records.
 */
async function recordRequests(page: Page): Promise<void> {
  await page.evaluate(() => {
    const isRecording = 'requestTimes' in globalThis;
    Object.assign(globalThis, { requestTimes: [] });
    if (isRecording) return;
    const { send } = WebSocket.prototype;
    WebSocket.prototype.send = function (data) {
      // Cockpit's own control messages also have a command, but no arguments.
      const isDaemonRequest = typeof data === 'string' && /"command":"[\w-]+","args"/.test(data);
      if (isDaemonRequest)
        (globalThis as unknown as PageGlobals).requestTimes.push(Date.now() / 1000);
      send.call(this, data);
    };
  });
}

function getRequestTimes(page: Page): Promise<number[]> {
  return page.evaluate(() => (globalThis as unknown as PageGlobals).requestTimes);
}

/**
 * Observes at least four requests, and returns the page that sent them. Asserts that only one page
 * polls, and at most once a second.
 */
async function findPollingPage(pages: readonly Page[]): Promise<Page | undefined> {
  await Promise.all(pages.map(recordRequests));
  let requestTimes: number[][] = [];
  while (requestTimes.flat().length < 4) {
    await sleep(1000);
    requestTimes = await Promise.all(pages.map(getRequestTimes));
  }
  expect(requestTimes.filter((times) => times.length > 0)).toHaveLength(1);
  expect(minInterval(requestTimes.flat())).toBeGreaterThan(0.99);
  return pages[requestTimes.findIndex((times) => times.length > 0)];
}

/** Returns the smallest gap between consecutive times, or Infinity for fewer than two times. */
function minInterval(times: readonly number[]): number {
  return Math.min(...times.slice(1).map((time, i) => time - (times[i] ?? NaN)));
}

/**
 * The CPU metrics of the page's own work. They exclude the browser's fixed cost of loading a
 * document, which can take most of a second on a busy machine.
 */
const PAGE_CPU_METRICS = ['ScriptDuration', 'RecalcStyleDuration', 'LayoutDuration'];

/**
 * Starts a timer, and returns a function that reports the page's CPU seconds since the start,
 * summed over the Chrome performance metrics in `kinds`.
 */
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

/**
 * Calls `measure` up to eight times, until a result is below `limit`, and fails if none is.
 * Retrying is valid because a busy machine or a cold browser can only increase the cost.
 */
async function expectLessThan(limit: number, measure: () => Promise<number>): Promise<void> {
  let cost = await measure();
  for (let tries = 1; tries < 8 && cost >= limit; tries += 1) cost = await measure();
  expect(cost).toBeLessThan(limit);
}

it('shows a leg failure under load promptly, replaces the leg from a dialog, and shows the resync', async () => {
  const leg = await createFaultyLeg(sandbox.dir, 'bad', 'pwrite', 64);
  const daemon = await startDaemon(sandbox.dir);
  const legs = ['--mirror', 'good.img', leg.path, '--size', '64M', '--assume-clean'];
  sandbox.ok('create', 'data', ...legs, '--region-size', '64K');
  // Fill the device, because a resync of holes would finish too quickly to observe.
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

  // The failure must appear within 2 seconds. A busy machine makes the clock unreliable, so count
  // polls instead: the page must show the failure by the reply to its next poll, which is a second
  // later.
  await recordRequests(page);
  const shown = await page.evaluateHandle((selector) => {
    const after = new Promise<number>((resolve) => {
      new MutationObserver(() => {
        const { requestTimes } = globalThis as unknown as PageGlobals;
        if (document.querySelector(selector) !== null) resolve(requestTimes.length);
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

  // Record every state of the region map that the page displays.
  await page.evaluate(() => {
    const maps: string[] = [];
    Object.assign(globalThis, { maps });
    const sampleMap = (): void => {
      maps.push(document.querySelector('[data-map]')?.getAttribute('data-map') ?? '');
      requestAnimationFrame(sampleMap);
    };
    sampleMap();
  });
  // Slow the resync down so that its progress is visible.
  sandbox.ok('resync', 'data', '--min-rate', '1M', '--max-rate', '2M');
  // Click the element instead of its coordinates, because a status update may move the button.
  // Buttons inside a dialog do not move, so they need no such care.
  await page.$eval(`button[aria-label='Replace: ${leg.path}']`, (button) => button.click());
  await page.waitForSelector('dialog[open]');
  await page.type('dialog input:not([type])', sandbox.path('new.img'));
  await page.click('dialog button[type=submit]');
  // The file does not exist, so the dialog shows the same error as the command line.
  await page.waitForFunction(() =>
    document.querySelector('dialog [role=alert]')?.textContent?.includes('--create'),
  );
  await page.click('dialog input[type=checkbox]');
  await page.click('dialog button[type=submit]');
  await page.waitForSelector(`[data-leg$='new.img'][data-state=resyncing]`);
  // Wait until the map has shown at least four different amounts of out-of-sync data.
  await page.waitForFunction(() => {
    const { maps } = globalThis as unknown as PageGlobals;
    return new Set(maps.map((map) => map.split('x').length)).size > 3;
  });
  sandbox.ok('resync', 'data', '--max-rate', '1G');
  await page.waitForSelector(`[data-device=data][data-state=in-sync]`);
  expect(await page.$$(`[data-leg='${leg.path}']`)).toEqual([]);
  // Every fio run must have exited with code 0.
  expect(new Set(await clients.stop())).toEqual(new Set([0]));
  await page.waitForFunction(
    () => !/x/.test(document.querySelector('[data-map]')?.getAttribute('data-map') ?? 'x'),
  );
  expect(minInterval(await getRequestTimes(page))).toBeLessThan(1.5);
});

it('is accessible in narrow and wide windows, in both color schemes, and by keyboard', async () => {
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
      expect({ width, colorScheme: value, problems }).toEqual({
        width,
        colorScheme: value,
        problems: [],
      });
    }
  }
  // The text of a leg changes every second, and that must not move the leg's buttons.
  const [before, after] = await page.$eval('.legs li', (leg) =>
    ['', ', 1.5 MiB out of sync'].map((suffix) => {
      leg.querySelector('.facts')?.append(suffix);
      return leg.querySelector('button')?.getBoundingClientRect().x;
    }),
  );
  expect(after).toBe(before ?? NaN);
  // Re-add the leg using only the Tab and Enter keys.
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
  // The dialog closes when its command returns, which can be after a poll has shown the new state.
  await page.waitForFunction(() => document.querySelector('dialog') === null);
});

it('renders 200 devices with little CPU, and polls from only one of ten open pages', async () => {
  const devices = Array.from({ length: 200 }, (_, i) => {
    const legs = [sandbox.path(`a${i}.img`), sandbox.path(`b${i}.img`)];
    for (const leg of legs) writeFileSync(leg, Buffer.alloc(2 ** 16));
    return `[device.d${i}]\nmirror = ${JSON.stringify(legs)}\nsize = "64K"\n`;
  });
  const config = sandbox.path('dmiod.toml');
  writeFileSync(config, devices.join(''));
  const daemon = startProgram(sandbox.dir, ...DAEMON_ARGS, '--config', config);
  // On a busy machine, starting this many devices can exceed the default timeout of one minute.
  await daemon.waitUntil(() => isReady(daemon), 300_000);
  await pollUntil(() => sandbox.ok('status').startsWith('All devices are HEALTHY: 200 mirrors'), {
    intervalMs: 100,
  });
  const page = await open();
  // Rendering all devices must take less than one second of CPU time.
  await expectLessThan(1, async () => {
    const renderCpu = await startCpuTimer(page, PAGE_CPU_METRICS);
    await page.reload();
    await page.waitForFunction(() => document.querySelectorAll('[data-device]').length === 200);
    return renderCpu();
  });
  // Afterwards, the polling page must use less than 5% of a CPU.
  await expectLessThan(0.05, async () => {
    const idleCpu = await startCpuTimer(page);
    const startMs = performance.now();
    await findPollingPage([page]);
    return (await idleCpu()) / ((performance.now() - startMs) / 1000);
  });

  const pages = [page, ...(await Promise.all(Array.from({ length: 9 }, () => open())))];
  // Hidden pages never poll, so the next check is meaningful only if all pages are visible.
  for (const tab of pages) expect(await tab.evaluate(() => document.hidden)).toBe(false);
  expect(await findPollingPage(pages)).toBe(page);

  // One page still polls for all when each page shows a different device.
  for (const [i, tab] of pages.entries()) {
    await tab.evaluate((name) => (location.hash = `#/${name}`), `d${i}`);
  }
  for (const [i, tab] of pages.entries()) await tab.waitForSelector(`[data-device=d${i}] .uplot`);
  expect(await findPollingPage(pages)).toBe(page);

  // When the polling page closes, another page takes over.
  await page.close();
  sandbox.ok('leg', 'fail', 'd5', 'b5.img');
  for (const tab of pages.slice(1)) {
    await tab.waitForSelector('[data-device=d5][data-state=degraded]');
  }
}, 600_000);
