// Tests dmiod's page in the Cockpit web console end to end, with Debian's Cockpit, headless
// Chromium and a real daemon.
//
// The page polls the daemon once a second. If it is open in several windows, one of them polls for
// all. The region map is the page's picture of which parts of a mirror are in sync. `sandbox.ok`
// runs a `dmio` command that must succeed.
import { execFileSync } from 'node:child_process';
import { chmodSync, mkdirSync, readFileSync, truncateSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import type { Browser, Page } from 'puppeteer-core';

import { VISIBLE_OPTIONS } from '../../../core/control/options.ts';
import { needs } from '../../support/capabilities.ts';
import { createFaultyLeg } from '../../support/process/faulty-leg.ts';
import { Cockpit, launchBrowser } from './cockpit.ts';
import {
  click,
  fill,
  openDialog,
  OVERWRITE,
  POLLING,
  submit,
  SUBMIT,
  submitRefused,
  waitForText,
} from './dialogs.ts';
import { Sandbox } from '../../support/process/sandbox.ts';
import { startDaemon } from '../../support/process/programs.ts';
import { runSync } from '../../support/process/run.ts';
import { startFioTraffic } from '../../support/process/fio-traffic.ts';
import { pollUntil } from '../../support/util/poll.ts';

needs('FUSE', 'loop devices', 'mounts');

/** Matches everything that the page shows in PatternFly's color for danger. */
const RED = ':is(.pf-m-danger, [data-severity=danger])';

const sandbox = new Sandbox();
let browser: Browser;
beforeAll(async () => {
  browser = await launchBrowser();
});
afterAll(() => browser.close());

let cockpit: Cockpit | null = null;
/** The commands that release a test's loop devices and mounts. They run in reverse order. */
const cleanups: [string, ...string[]][] = [];
afterEach(async () => {
  for (const [command, ...args] of cleanups.splice(0).reverse()) execFileSync(command, args);
  await cockpit?.stop();
  const problems = cockpit?.problems ?? [];
  cockpit = null;
  expect(problems).toEqual([]);
});

/**
 * Opens the page in a new window, with the details of `device` if given. Starts Cockpit on a
 * test's first call.
 */
async function open(device = ''): Promise<Page> {
  cockpit ??= await Cockpit.start(sandbox.dir, browser);
  return cockpit.open(device);
}

/** Globals that the tests install in the browser page. */
interface PageGlobals {
  /**
   * The times at which the page sent a request to the daemon, in seconds on the browser's clock.
   */
  readonly requestTimes: number[];
  /** The region map after each change of the page. An `x` marks a part that is out of sync. */
  readonly maps: string[];
  readonly axe: {
    run(): Promise<{ violations: readonly { id: string; nodes: readonly { html: string }[] }[] }>;
  };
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

/** Observes at least four requests, and asserts that the page polls at most once a second. */
async function observePolling(page: Page): Promise<void> {
  await recordRequests(page);
  await pollUntil(async () => (await getRequestTimes(page)).length >= 4, { intervalMs: 1000 });
  expect(minInterval(await getRequestTimes(page))).toBeGreaterThan(0.99);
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
  await startDaemon(sandbox.dir);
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
    '--rate_iops=200',
  );
  await sandbox.waitForStatus('data', ({ connections }) => connections > 0);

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
  leg.injectFault('EIO');
  await sandbox.waitForStatus('data', ({ state }) => state === 'degraded');
  const before = (await getRequestTimes(page)).length;
  expect(await shown.evaluate(({ after }) => after)).toBeLessThanOrEqual(before + 1);
  const statusText = await page.$eval('[role=status]', ({ textContent }) => textContent);
  expect(statusText).toMatch(
    /data is DEGRADED: 1 of 2 legs in sync\.Leg \S+ has failed \(.*EIO\)\..*Replace$/,
  );

  // Record every state of the region map that the page displays.
  await page.evaluate(() => {
    const maps: string[] = [];
    Object.assign(globalThis, { maps });
    const sampleMap = (): void => {
      maps.push(document.querySelector('[data-map]')?.getAttribute('data-map') ?? '');
    };
    const changes = { subtree: true, childList: true, attributes: true };
    new MutationObserver(sampleMap).observe(document, changes);
    sampleMap();
  });
  // Slow the resync down so that its progress is visible.
  sandbox.ok('resync', 'data', '--min-rate', '1M', '--max-rate', '2M');
  await openDialog(page, `Replace: ${leg.path}`);
  await fill(page, 'leg', sandbox.path('new.img'));
  // The file does not exist, so the dialog shows the same error as the command line.
  expect(await submitRefused(page)).toContain('--create');
  await click(page, '#field-create');
  await submit(page);
  await page.waitForSelector(`[data-leg$='new.img'][data-state=resyncing]`);
  // Wait until the map has shown at least four different amounts of out-of-sync data.
  await page.waitForFunction(() => {
    const { maps } = globalThis as unknown as PageGlobals;
    return new Set(maps.map((map) => map.split('x').length)).size > 3;
  }, POLLING);
  sandbox.ok('resync', 'data', '--max-rate', '1G');
  await page.waitForSelector(`[data-device=data][data-state=in-sync]`);
  expect(await page.$$(`[data-leg='${leg.path}']`)).toEqual([]);
  // Every fio run must have exited with code 0.
  expect(new Set(await clients.stop())).toEqual(new Set([0]));
  await page.waitForFunction(
    () => !/x/.test(document.querySelector('[data-map]')?.getAttribute('data-map') ?? 'x'),
    POLLING,
  );
  expect(minInterval(await getRequestTimes(page))).toBeLessThan(1.5);
});

it('creates a mirror, takes a snapshot, replaces a failed leg and rolls back, by clicking', async () => {
  // The name and a path contain characters that are special in HTML, URLs and shells.
  const name = `<b>a&b "$(id)" 100%`;
  const first = sandbox.path('a, --force.img');
  const [second, spare] = [sandbox.path('b.img'), sandbox.path('spare.img')];
  const page = await open();
  await waitForText(page, '[role=status]', 'dmiod is not running');
  await startDaemon(sandbox.dir);
  await waitForText(page, '[role=status]', 'No mirrors');

  await openDialog(page, 'Create mirror');
  await fill(page, 'name', name);
  await fill(page, 'legs', first);
  await fill(page, 'legs-1', '--force');
  await click(page, SUBMIT);
  await waitForText(page, '#field-legs-help', 'Enter an absolute path');
  await fill(page, 'legs-1', second);
  expect(await submitRefused(page)).toContain(`${first} does not exist`);
  expect(await page.$(OVERWRITE)).toBeNull();
  await fill(page, 'size', '16384');
  await waitForText(page, '#field-size-help', 'Enter a number and a unit');
  await fill(page, 'size', '16M');
  await fill(page, 'space', '8M');
  await submit(page);
  await page.waitForSelector('[data-device][data-state=in-sync]');
  expect(await page.$eval('[data-device] h2', ({ textContent }) => textContent)).toBe(name);
  expect(await sandbox.queryStatus(name)).toMatchObject({
    sizeBytes: 16 * 2 ** 20,
    legs: [{ leg: first }, { leg: second }],
    options: { checksums: 'on' },
    snapshots: { storeBytes: 8 * 2 ** 20 },
  });

  const uri = (await sandbox.queryStatus(name)).uri ?? '';
  const qemuIo = (command: string) =>
    runSync(sandbox.dir, 'qemu-io', '-f', 'raw', '-c', command, uri).code;
  expect(qemuIo('write -P 1 0 1M')).toBe(0);
  await openDialog(page, `Create snapshot: ${name}`);
  await fill(page, 'name', 'mon');
  await submit(page);
  expect(qemuIo('write -P 2 0 1M')).toBe(0);
  await waitForText(page, '[data-snapshot=mon]', '1 MiB');
  await waitForText(page, '[data-device]', 'Cover 100 % of the written data');

  // The spare contains a filesystem, which the page overwrites only after a confirmation.
  expect(runSync(sandbox.dir, 'mke2fs', '-qt', 'ext4', spare, '32M').code).toBe(0);
  const filesystem = readFileSync(spare);
  sandbox.ok('leg', 'fail', name, second);
  await page.waitForSelector(`[data-leg='${second}'][data-state=failed] ${RED}`);
  await openDialog(page, `Replace: ${second}`);
  expect(await page.$(OVERWRITE)).toBeNull();
  await fill(page, 'leg', spare);
  expect(await submitRefused(page)).toContain('ext4');
  // A confirmation applies only to the leg that was refused.
  await click(page, OVERWRITE);
  await fill(page, 'leg', spare);
  expect(await submitRefused(page)).toContain('ext4');
  expect(readFileSync(spare).equals(filesystem)).toBe(true);
  await click(page, OVERWRITE);
  await submit(page);
  await page.waitForSelector(`[data-leg='${second}']`, { hidden: true });
  expect(await sandbox.queryStatus(name)).toMatchObject({
    state: 'in-sync',
    legs: [{ leg: first }, { leg: spare }],
  });
  expect(sandbox.readLegData(spare, 2 ** 20).equals(Buffer.alloc(2 ** 20, 2))).toBe(true);

  await openDialog(page, 'Roll back: mon');
  expect(qemuIo('read -P 2 0 1M')).toBe(0);
  await submit(page);
  expect(qemuIo('read -P 1 0 1M')).toBe(0);
  await openDialog(page, 'Remove: mon');
  await submit(page);
  expect((await sandbox.queryStatus(name)).snapshots).toMatchObject({ count: 0, bookmarks: 1 });
  await page.waitForSelector('[data-snapshot=mon][data-kind=bookmark]');

  // `dmio resize` succeeds if the size stays the same, but the dialog must not suggest growth.
  await openDialog(page, `Grow: ${name}`);
  await fill(page, 'size', '16M');
  expect(await submitRefused(page)).toContain('unchanged at 16 MiB');
  await fill(page, 'size', '+1M');
  await submit(page);
  expect((await sandbox.queryStatus(name)).sizeBytes).toBe(17 * 2 ** 20);
});

it('mirrors existing data, changes options, shows the last backup, and is not red during a planned replacement', async () => {
  const daemon = await startDaemon(sandbox.dir);
  const [source, target] = [sandbox.path('a.img'), sandbox.path('b.img')];
  for (const leg of [source, target])
    expect(runSync(sandbox.dir, 'mke2fs', '-qt', 'ext4', leg, '16M').code).toBe(0);
  const content = readFileSync(source);
  chmodSync(sandbox.path('control.sock'), 0);
  const page = await open();
  await waitForText(page, '[role=status]', 'Administrative access is required');
  chmodSync(sandbox.path('control.sock'), 0o600);

  await openDialog(page, 'Create mirror');
  await fill(page, 'name', 'data');
  const blank = sandbox.path('blank.img');
  writeFileSync(blank, '');
  truncateSync(blank, content.length);
  await fill(page, 'legs', blank);
  await fill(page, 'legs-1', source);
  expect(await submitRefused(page)).toContain(`${blank}, ${source} with zeros`);
  // The dialog offers no confirmation for a refusal that `--force` does not override.
  await fill(page, 'legs', source);
  await fill(page, 'legs-1', blank);
  await click(page, '#field-from');
  await fill(page, 'size', '8M');
  expect(await submitRefused(page)).toContain('the device would have only');
  expect(await page.$(OVERWRITE)).toBeNull();
  await fill(page, 'size', '');
  await fill(page, 'legs-1', target);
  await click(page, '#field-checksums');
  await click(page, '#field-preallocate');
  expect(await submitRefused(page)).toContain(
    `Overwrite the existing data on ${target} with the content of ${source}`,
  );
  await click(page, OVERWRITE);
  await submit(page);
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  expect(sandbox.readLegData(target, content.length).equals(content)).toBe(true);
  const { options } = await sandbox.queryStatus('data');
  expect(options).toMatchObject({ checksums: 'off', preallocate: true });

  await openDialog(page, 'Change options: data');
  const ids = await page.$$eval('[role=dialog] :is(input, select)', (inputs) =>
    inputs.map(({ id }) => id),
  );
  const changeable = VISIBLE_OPTIONS.filter(({ change }) => change !== 'never');
  expect(ids).toEqual(changeable.map(({ key }) => `field-${key}`));
  await fill(page, 'legTimeout', '1=7');
  await click(page, SUBMIT);
  await waitForText(page, '#field-legTimeout-help', 'enter the absolute path');
  await fill(page, 'legTimeout', `${target}=7`);
  await fill(page, 'resyncMaxRate', '1K');
  await fill(page, 'resyncMinRate', '1K');
  await click(page, '#field-verifyReads');
  await page.select('#field-onPeerLoss', 'wait-for-fence');
  await submit(page);
  expect((await sandbox.queryStatus('data')).options).toEqual({
    ...options,
    legTimeout: [`${target}=7`],
    resyncMaxRate: 1024,
    resyncMinRate: 1024,
    verifyReads: true,
    checksums: 'on',
    onPeerLoss: 'wait-for-fence',
  });

  mkdirSync(sandbox.path('backups'));
  sandbox.ok('backup', 'data', 'backups');
  await waitForText(page, '[data-transfer=backup]', ` ago  ${sandbox.path('backups')}`);

  // The low resync rate keeps the replacement running.
  sandbox.ok('leg', 'replace', 'data', target, 'new.img', '--create');
  await page.waitForSelector(`[data-device=data]:has([data-state=resyncing]) [data-map*=x]`);
  expect(await page.$(RED)).toBeNull();
  await waitForText(page, '[data-device]', 'Resync of the data and the snapshot space');
  sandbox.ok('leg', 'fail', 'data', 'new.img');
  await page.waitForSelector('[data-leg][data-state=failed]');
  expect(await page.$(RED)).toBeNull();
  sandbox.ok('leg', 'fail', 'data', target);
  await page.waitForSelector(`[role=status] ${RED}`);

  // The page must not keep showing the last state of a daemon that hangs. Faster timers save time.
  await page.evaluate(() => {
    const original = setTimeout;
    Object.assign(globalThis, {
      setTimeout: (callback: () => void, ms = 0, ...args: []) =>
        original(callback, ms / 20, ...args),
    });
  });
  await recordRequests(page);
  await page.waitForFunction(
    () => (globalThis as unknown as PageGlobals).requestTimes.length > 0,
    POLLING,
  );
  daemon.signal('SIGSTOP');
  await waitForText(page, '[role=status]', 'no reply within 10 seconds');
  await page.waitForSelector('[data-device]', { hidden: true });
  daemon.signal('SIGCONT');
  await page.waitForSelector('[data-device=data]');
});

it('offers the unused disks, has buttons for the suggested commands, stops a scrub, and removes a leg and a device', async () => {
  const [a, b, mounted] = ['a', 'b', 'mounted'].map((name) => {
    const image = sandbox.path(`${name}.img`);
    writeFileSync(image, Buffer.alloc(32 * 2 ** 20));

    const loop = execFileSync('losetup', ['--find', '--show', image], { encoding: 'utf8' }).trim();
    cleanups.push(['losetup', '--detach', loop]);
    return loop;
  }) as [string, string, string];
  mkdirSync(sandbox.path('mnt'));
  execFileSync('mke2fs', ['-qt', 'ext4', mounted]);
  execFileSync('mount', [mounted, sandbox.path('mnt')]);
  cleanups.push(['umount', sandbox.path('mnt')]);
  await startDaemon(sandbox.dir);
  const page = await open();

  await openDialog(page, 'Create mirror');
  const labels = await page.$$eval('#field-legs option', (all) => all.map(({ text }) => text));
  expect(labels).toEqual(expect.arrayContaining([`${a}: 32 MiB`, `${b}: 32 MiB`]));
  expect(labels.filter((label) => label.startsWith(`${mounted}:`))).toEqual([]);
  await fill(page, 'name', 'data');
  await page.select('#field-legs', a);
  await page.waitForSelector(`#field-legs-1 option[value='${a}']:disabled`);
  await page.select('#field-legs-1', b);
  await submit(page);
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  expect((await sandbox.queryStatus('data')).legs).toMatchObject([{ leg: a }, { leg: b }]);

  sandbox.ok('leg', 'fail', 'data', b);
  await page.waitForSelector('[data-device=data][data-state=degraded]');
  expect(await page.$eval('[role=main]', ({ textContent }) => textContent)).not.toContain('run: ');
  await openDialog(page, 'Re-add: data');
  await submit(page);
  await page.waitForSelector('[data-device=data][data-state=in-sync]');

  // The low rate keeps the scrub running.
  sandbox.ok('resync', 'data', '--min-rate', '1K', '--max-rate', '1K');
  await openDialog(page, 'Scrub: data');
  await submit(page);
  await openDialog(page, 'Stop scrub: data');
  await submit(page);
  await sandbox.waitForStatus('data', ({ scrub }) => scrub?.state === 'stopped');

  await openDialog(page, `Remove: ${b}`);
  await submit(page);
  expect((await sandbox.queryStatus('data')).legs).toMatchObject([{ leg: a }]);
  await page.waitForSelector(`[role=status] [aria-label='Add a leg: data']`);
  await openDialog(page, 'Remove: data');
  await submit(page);
  await waitForText(page, '[role=status]', 'No mirrors');
});

/** Returns axe-core's findings for the page or its open dialog, and whether the page is too wide. */
function findAccessibilityProblems(page: Page): Promise<string[]> {
  return page.evaluate(async () => {
    // A color in the middle of a transition could have too little contrast.
    await Promise.allSettled(document.getAnimations().map(({ finished }) => finished));
    const { violations } = await (globalThis as unknown as PageGlobals).axe.run();
    const isWide = document.documentElement.scrollWidth > innerWidth;
    return [
      ...violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join()}`),
      ...(isWide ? ['wider than the window'] : []),
    ];
  });
}

it('is accessible in narrow and wide windows, in both themes, with dialogs, and by keyboard', async () => {
  await startDaemon(sandbox.dir);
  sandbox.ok('create', 'data', '--mirror', 'a.img', 'b.img', '--size', '16M', '--assume-clean');
  sandbox.ok('create', 'x'.repeat(100), '--mirror', 'c.img', 'd.img', '--size', '16M');
  sandbox.ok('snapshot', 'create', 'data@mon');
  sandbox.ok('leg', 'fail', 'data', 'b.img');
  const page = await open('data');
  await page.waitForSelector('.uplot');
  await page.evaluate(readFileSync(createRequire(import.meta.url).resolve('axe-core'), 'utf8'));
  // Cockpit's shell stores the theme from another document, which `shell` stands in for.
  const shell = await open();
  const cases = [
    { width: 400, theme: 'light', scheme: 'dark', dialog: 'Roll back: mon' },
    { width: 400, theme: 'dark', scheme: 'light', dialog: 'Create mirror' },
    { width: 1280, theme: 'auto', scheme: 'light', dialog: 'Create mirror' },
    { width: 1280, theme: 'auto', scheme: 'dark', dialog: 'Change options: data' },
  ];
  for (const { width, theme, scheme, dialog } of cases) {
    await page.setViewport({ width, height: 800 });
    await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: scheme }]);
    await shell.evaluate((value) => localStorage.setItem('shell:style', value), theme);
    const isDark = (theme === 'auto' ? scheme : theme) === 'dark';
    await page.waitForSelector(isDark ? 'html.pf-v6-theme-dark' : 'html:not(.pf-v6-theme-dark)');
    const problems = await findAccessibilityProblems(page);
    await openDialog(page, dialog);
    // Submitting the empty form makes the error messages appear.
    if (dialog === 'Create mirror') await click(page, SUBMIT);
    problems.push(...(await findAccessibilityProblems(page)));
    expect({ width, isDark, problems }).toEqual({ width, isDark, problems: [] });
    await page.keyboard.press('Escape');
    await page.waitForSelector('[role=dialog]', { hidden: true });
  }
  const fonts = await page.evaluate(() =>
    [...document.fonts].filter(({ status }) => status === 'loaded').map(({ family }) => family),
  );
  expect(fonts.sort()).toEqual(['Red Hat Display', 'Red Hat Mono', 'Red Hat Text']);

  // The text of a leg changes every second, and that must not move the leg's buttons.
  const [before, after] = await page.$eval('.legs [data-leg]', (leg) =>
    ['', ' and 1.5 MiB more'].map((suffix) => {
      leg.querySelector('[data-label="Out of sync"]')?.append(suffix);
      return leg.querySelector('button')?.getBoundingClientRect().x;
    }),
  );
  expect(after).toBe(before ?? NaN);
  // Re-add the leg using only the Tab and Enter keys.
  const pressButton = async (selector: string): Promise<void> => {
    while ((await page.$(`${selector}:focus`)) === null) await page.keyboard.press('Tab');
    await page.keyboard.press('Enter');
  };
  await pressButton(`[aria-label='Re-add: ${sandbox.path('b.img')}']`);
  await page.waitForSelector('[role=dialog] :focus');
  await pressButton(SUBMIT);
  await page.waitForSelector('[data-device=data][data-state=in-sync]');
  // The dialog closes when its command returns, which can be after a poll has shown the new state.
  await page.waitForSelector('[role=dialog]', { hidden: true });
});

it('renders 200 devices with little CPU', async () => {
  await startDaemon(sandbox.dir);
  for (let i = 0; i < 200; i += 1) {
    const mirror = [sandbox.path(`a${i}.img`), sandbox.path(`b${i}.img`)];
    await sandbox.call('create', { name: `d${i}`, mirror, sizeBytes: 2 ** 16 });
  }
  await pollUntil(() => sandbox.ok('status').startsWith('All devices are HEALTHY: 200 mirrors'), {
    intervalMs: 1000,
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
    await observePolling(page);
    return (await idleCpu()) / ((performance.now() - startMs) / 1000);
  });
}, 600_000);
