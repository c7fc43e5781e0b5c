// The browser fixture for dmiod's Cockpit page: runs Debian's Cockpit with the built page, and
// drives Chromium with Puppeteer.
import { spawn } from 'node:child_process';
import { mkdirSync, symlinkSync } from 'node:fs';
import { join } from 'node:path';
import puppeteer from 'puppeteer-core';
import type { Browser, Page } from 'puppeteer-core';

import { findFreePort } from '../../support/process/nbd-servers.ts';
import { ROOT } from '../../support/root.ts';
import { CHILD_ENV } from '../../support/process/run.ts';
import { TestProcess } from '../../support/process/test-process.ts';
import { pollUntil } from '../../support/util/poll.ts';

/** Starts a headless browser, which several Cockpits can use in turn. The caller must close it. */
export function launchBrowser(): Promise<Browser> {
  return puppeteer.launch({
    executablePath: '/usr/bin/chromium',
    timeout: 0,
    // Chromium's sandbox does not work as root. Emulating a GPU costs more than drawing without one.
    args: ['--no-sandbox', '--disable-dev-shm-usage', '--disable-gpu'],
  });
}

/** A running cockpit-ws server and its windows in a browser. */
export class Cockpit {
  /**
   * The uncaught exceptions, console errors and requests to other hosts of all pages. The console
   * errors include missing files and violations of Cockpit's content security policy.
   */
  readonly problems: string[] = [];
  private readonly browser: Browser;
  private readonly pages: Page[] = [];
  private readonly server: TestProcess;
  private readonly address: string;

  private constructor(browser: Browser, server: TestProcess, address: string) {
    this.browser = browser;
    this.server = server;
    this.address = address;
  }

  /**
   * Starts Cockpit on a free loopback port without a login, and waits until it responds. The page
   * talks to the daemon whose control socket is control.sock in `dir`. Links the built page into
   * `dir`/share, where Cockpit finds it.
   */
  static async start(dir: string, browser: Browser): Promise<Cockpit> {
    const port = await findFreePort();
    const packages = join(dir, 'share/cockpit');
    mkdirSync(packages, { recursive: true });
    symlinkSync(join(ROOT, 'dist/cockpit'), join(packages, 'dmiod'));
    const env = {
      ...CHILD_ENV,
      // The page runs `dmio`, which is in the repository's root directory.
      PATH: `${ROOT}:${CHILD_ENV.PATH}`,
      DMIO_CONTROL: join(dir, 'control.sock'),
      XDG_DATA_HOME: join(dir, 'share'),
      // Without these, cockpit-bridge starts its own dbus-daemon and ssh-agent, which outlive the
      // bridge.
      DBUS_SESSION_BUS_ADDRESS: 'disabled:',
      SSH_AUTH_SOCK: join(dir, 'no-agent'),
    };
    const args = ['--local-session=cockpit-bridge', '--address=127.0.0.1', `--port=${port}`];
    // Root gives up its right to ignore file permissions, so that a test can deny access to the socket.
    const privileges = process.getuid?.() === 0 ? ['--bounding-set=-dac_override'] : [];
    const command = [...privileges, '/usr/lib/cockpit/cockpit-ws', ...args];
    const child = spawn('setpriv', command, { cwd: dir, env });
    const server = new TestProcess(dir, [], [], child);
    const origin = `http://127.0.0.1:${port}`;
    const isServing = (): Promise<boolean> =>
      fetch(origin).then(
        () => true,
        () => false,
      );
    await pollUntil(isServing, { intervalMs: 20 });
    return new Cockpit(browser, server, `${origin}/cockpit/@localhost/dmiod/index.html`);
  }

  /**
   * Opens the page in a new 1280x800 window, with the details of `device` shown if one is given.
   */
  async open(device = ''): Promise<Page> {
    const page = await this.browser.newPage({ type: 'window' });
    this.pages.push(page);
    // Rely on the test's own timeout, because the machine may be busy.
    page.setDefaultTimeout(0);
    page.on('pageerror', (error) => this.problems.push(String(error)));
    page.on('console', (message) => {
      const source = message.location().url ?? '';
      if (message.type() === 'error') this.problems.push(`${source}: ${message.text()}`);
    });
    page.on('request', (request) => {
      const isLocal = /^(?:data:|http:\/\/127\.0\.0\.1:)/.test(request.url());
      if (!isLocal) this.problems.push(`request for ${request.url()}`);
    });
    // Some errors are not exceptions, but Cockpit's shell shows "Ooops!" for them too.
    await page.evaluateOnNewDocument(() =>
      addEventListener('error', ({ message }) => console.error(message)),
    );
    await page.setViewport({ width: 1280, height: 800 });
    await page.goto(`${this.address}#/${device}`);
    return page;
  }

  async stop(): Promise<void> {
    for (const page of this.pages) await page.close();
    await this.server.stop();
  }
}
