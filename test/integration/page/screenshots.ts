// `npm run pictures` regenerates the screenshots of dmiod's page in the Cockpit web console:
// docs/tasks/cockpit.png shows a mirror under load while a leg is being replaced, and
// docs/tasks/cockpit-create.png shows a dialog in the dark theme. The script runs its own daemon in
// DEMO_DIR, which must not exist and is deleted afterwards.
import { execFileSync, spawn } from 'node:child_process';
import { existsSync, mkdirSync, rmSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ROOT } from '../../support/root.ts';
import { DMIO, DMIOD } from '../../support/process/test-process.ts';
import { pollUntil } from '../../support/util/poll.ts';
import { Cockpit, launchBrowser } from './cockpit.ts';
import { fill, openDialog } from './dialogs.ts';

/** The screenshot shows this path, so it is not a temporary directory with a random name. */
const DEMO_DIR = '/srv/mirrors';
/** How long fio runs, which is how much history the page's charts show. */
const MINUTES = 3;

if (existsSync(DEMO_DIR)) throw new Error(`${DEMO_DIR} already exists. Remove it first`);
mkdirSync(DEMO_DIR, { recursive: true });
const control = join(DEMO_DIR, 'control.sock');
const pathArgs = ['--control', control, '--state-dir', 'state', '--listen', 'unix:nbd.sock'];
const daemon = spawn(process.execPath, [DMIOD, ...pathArgs], { cwd: DEMO_DIR, stdio: 'ignore' });
/** Runs the `dmio` CLI with `line` split at spaces, and returns its stdout. Throws on failure. */
const dmio = (line: string): string =>
  execFileSync(process.execPath, [DMIO, '--control', control, ...line.split(' ')], {
    cwd: DEMO_DIR,
    encoding: 'utf8',
  });
try {
  await pollUntil(() => existsSync(control), { intervalMs: 50 });
  dmio('create data --mirror a.img b.img --size 2G');
  dmio('create mail --mirror c.img d.img --size 1G');
  dmio('wait data --in-sync');
  dmio('snapshot create data@before-upgrade');
  const uri = `--uri=nbd+unix:///data?socket=${DEMO_DIR}/nbd.sock`;
  const job = [
    '--thread',
    '--name=x',
    '--ioengine=nbd',
    uri,
    '--rw=randrw',
    '--bs=16k',
    '--rate_iops=400,200',
  ];
  const time = [
    '--time_based',
    `--runtime=${(MINUTES + 1) * 60}`,
    '--size=1G',
    '--random_distribution=zipf',
  ];
  const load = spawn('fio', [...job, ...time], { cwd: DEMO_DIR, stdio: 'ignore' });
  await sleep((MINUTES - 1) * 60_000);
  mkdirSync(join(DEMO_DIR, 'backup'));
  dmio('backup data backup');
  dmio('resync data --max-rate 20M');
  dmio('leg replace data b.img new.img --create');
  const browser = await launchBrowser();
  const cockpit = await Cockpit.start(DEMO_DIR, browser);
  const page = await cockpit.open('data');
  await page.setViewport({ width: 1120, height: 1560 });
  await page.waitForSelector('.uplot');
  // The new leg needs two samples, 15 seconds apart, before the charts show its throughput.
  await sleep(30_000);
  // End the picture below the snapshots.
  const { bottom } = await page.$eval('.pf-v6-c-card:has(table[aria-label=Snapshots])', (card) => ({
    bottom: card.getBoundingClientRect().bottom,
  }));
  const clip = { x: 0, y: 0, width: 1120, height: Math.round(bottom) + 8 };
  await page.screenshot({ path: join(ROOT, 'docs/tasks/cockpit.png'), clip });

  await page.setViewport({ width: 1120, height: 920 });
  await page.emulateMediaFeatures([{ name: 'prefers-color-scheme', value: 'dark' }]);
  await openDialog(page, 'Create mirror');
  await fill(page, 'name', 'vm');
  await fill(page, 'legs', '/dev/sdb');
  await fill(page, 'legs-1', 'nbd://backup/vm');
  await fill(page, 'space', '20G');
  await sleep(1000);
  await page.screenshot({ path: join(ROOT, 'docs/tasks/cockpit-create.png') });
  await cockpit.stop();
  await browser.close();
  load.kill();
} finally {
  daemon.kill();
  await new Promise((resolve) => daemon.once('exit', resolve));
  rmSync(DEMO_DIR, { recursive: true });
}
