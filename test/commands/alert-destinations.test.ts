// Tests where the alerts of dmiod-monitor.service go: the section [alerts], the conversion of the old
// file `monitor` beside dmiod.toml, and the verdict of `dmio doctor`.
import { existsSync, readFileSync, statSync, writeFileSync } from 'node:fs';

import { classifyMonitor, type MonitorFacts } from '../../cli/local/monitor/check.ts';
import { loadAlertConfig } from '../../cli/local/monitor/destinations.ts';
import { loadConfig } from '../../daemon/service/config/load.ts';
import { dmio, expectRefused, ok, path } from '../support/daemon/in-process.ts';

const CONVERT = 'monitor --convert --config dmiod.toml';
const WEBHOOK = 'http://127.0.0.1:9/SECRET?m={{.text}}#x';
const NONE = { mail: [], webhooks: [], run: [], errors: [] };

function load() {
  const config = loadAlertConfig(path('dmiod.toml'));
  return { ...config, webhooks: config.webhooks.map(String) };
}

beforeEach(() => writeFileSync('dmiod.toml', 'engine = "node"'));

describe('[alerts]', () => {
  it('mails root unless the key mail is set', () => {
    expect(load()).toEqual({ ...NONE, mail: ['root'] });
    writeFileSync('dmiod.toml', '[alerts]\nmail = []');
    expect(load()).toEqual(NONE);
  });

  it.each([
    ['a clean file', (text: string) => text],
    ['a byte order mark', (text: string) => `\uFEFF${text}`],
    ['CRLF', (text: string) => text.replaceAll('\n', '\r\n')],
  ])('gives the same destinations and errors with %s', (_, save) => {
    writeFileSync('urls', save(`${WEBHOOK}\n\n`), { mode: 0o600 });
    const keys = 'mail = "a@example.org" # me\nrun = ["/bin/true"]\nwebhook-file = "urls"\n';
    writeFileSync('dmiod.toml', save(`[alerts]\n${keys}`));
    const expected = { mail: ['a@example.org'], run: ['/bin/true'], webhooks: [WEBHOOK] };
    expect(load()).toEqual({ ...expected, errors: [] });
    writeFileSync('dmiod.toml', save('[alerts]\nmail = root # me\n'));
    expect(load().errors).toEqual([expect.stringContaining('a string must be quoted: "root"')]);
  });

  it.each([
    'mail = ""',
    'mail = "a@example.org b@example.org"',
    'mail = "--mail"',
    'mail = "root\\nBcc: x"',
    'mial = "root"',
    `webhook = "${WEBHOOK}"`,
    `webhook = ${WEBHOOK}`,
    `webhook-file = "${WEBHOOK}"`,
    'webhook-file = "missing"',
    'run = "/bin/echo hello"',
    'run = "/usr/bin"',
  ])('reports %s with its line and without the secret, and mails root', async (line) => {
    writeFileSync('dmiod.toml', `[alerts]\n${line}\n`);
    expect(() => loadConfig('dmiod.toml', false, 'valid')).toThrow('dmiod.toml:2: key "alerts.');
    expect(load()).toMatchObject({
      mail: ['root'],
      errors: [expect.not.stringContaining('SECRET')],
    });
    await expectRefused(1, /./, 'monitor --test --config dmiod.toml');
  });

  it('mails root in spite of mail = [] if a mistake has cost the only destination', () => {
    writeFileSync('dmiod.toml', '[alerts]\nmail = []\nrun = "missing"');
    expect(load().mail).toEqual(['root']);
  });

  it.each(['mial = "me"', 'mail = me', 'mail = 7', 'mail: "me'])(
    'keeps its other destinations after the mistake %s',
    (line) => {
      writeFileSync('dmiod.toml', `[alerts]\n${line}\nrun = "/bin/true"`);
      expect(load()).toMatchObject({
        mail: ['root'],
        run: ['/bin/true'],
        errors: [expect.stringContaining(':2: ')],
      });
    },
  );

  it('stays in use when another part of the file is invalid', () => {
    writeFileSync('dmiod.toml', 'engine = "diesel"\n[alerts]\nmail = "me"');
    expect(load()).toMatchObject({ mail: ['me'], errors: [expect.stringContaining('engine')] });
  });
});

describe('the old file', () => {
  it.each([
    'OPTIONS="--mail me"\n',
    '\uFEFFOPTIONS="--mail me"\r\n',
    "# it's mine\nexport OPTIONS='--mail=me' # who's told\n",
    'OPTIONS="--mail old"\nOPTIONS=--mail me',
    'OPTIONS="--mail \\\n  \'me\'"',
  ])('gives the same destinations before and after its conversion: %j', async (text) => {
    writeFileSync('monitor', text);
    expect(load()).toEqual({ ...NONE, mail: ['me'] });
    expect((await dmio(CONVERT)).code).toBe(0);
    expect(existsSync('monitor')).toBe(false);
    expect(load()).toEqual({ ...NONE, mail: ['me'] });
  });

  it('keeps every kind of destination and every secret, even if the conversion is repeated', async () => {
    writeFileSync('webhook', 'http://127.0.0.1:9/default', { mode: 0o644 });
    writeFileSync('more', 'http://127.0.0.1:9/more', { mode: 0o600 });
    const options = `--mail a,b --run true --webhook ${WEBHOOK} --webhook-file ${path('more')}`;
    for (const _ of [1, 2]) {
      writeFileSync('monitor', `OPTIONS="${options}"`);
      expect((await dmio(CONVERT)).code).toBe(0);
      expect(load()).toEqual({
        mail: ['a', 'b'],
        run: ['/usr/bin/true'],
        webhooks: ['http://127.0.0.1:9/more', 'http://127.0.0.1:9/default', WEBHOOK],
        errors: [],
      });
    }
    expect(readFileSync('dmiod.toml', 'utf8')).not.toContain('SECRET');
    for (const file of ['webhook', 'monitor.converted']) expect(statSync(file).mode & 0o7).toBe(0);
    expect(await ok(CONVERT)).toBe('');
  });

  it.each([
    'options="--mail me"',
    'OPTIONS="--mail me" "--run x"',
    'OPTIONS="--mail me',
    'OPTIONS="--mail me"\nHTTPS_PROXY=http://SECRET',
    `OPTIONS="${WEBHOOK}"`,
  ])('is reported and kept if it says %j', async (text) => {
    writeFileSync('monitor', text);
    expect(load()).toMatchObject({
      mail: ['root'],
      errors: [expect.not.stringContaining('SECRET')],
    });
    await expectRefused(1, /cannot take over the destinations/, CONVERT);
    expect(readFileSync('monitor', 'utf8')).toBe(text);
  });

  it('adds to an existing section, and is not merged into it', async () => {
    writeFileSync('dmiod.toml', '[alerts]\nmail = "new"');
    writeFileSync('monitor', 'OPTIONS="--mail old"');
    await expectRefused(1, /has an \[alerts\] section/, CONVERT);
    expect(load().mail).toEqual(['new', 'old']);
  });
});

describe('the check of the monitor', () => {
  const names = { mail: ['root'], webhooks: [], run: [] };
  const healthy: MonitorFacts = {
    service: 'running',
    isEnabled: true,
    report: { destinations: names, configured: names, errors: [] },
    config: { ...names, errors: [] },
    hasOldFile: false,
    hasSendmail: true,
  };

  it.each<readonly [Partial<MonitorFacts>, string, RegExp]>([
    [{}, 'ok', /^alerts go to root$/],
    [{ hasSendmail: false }, 'warn', /nobody will be told.*needs a mail program/],
    [{ service: 'stopped' }, 'warn', /nobody will be told/],
    [{ service: 'no-systemd' }, 'warn', /nobody will be told/],
    [{ report: undefined }, 'warn', /does not report/],
    [{ isEnabled: false }, 'warn', /until the next boot/],
    [{ config: { ...NONE, mail: ['me'] } }, 'warn', /^alerts go to root; .* has changed/],
    [{ config: { ...names, errors: ['a typo'] } }, 'bad', /a typo/],
    [{ hasOldFile: true }, 'warn', /obsolete/],
  ])('for %j is %s', (facts, verdict, finding) => {
    expect(classifyMonitor({ ...healthy, ...facts })).toMatchObject({
      verdict,
      finding: expect.stringMatching(finding) as string,
    });
  });
});
