// Tests scripts/install-system.js, and safety-relevant statements in the installed documentation.
import { existsSync, mkdirSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const dir = createTempDir();

/** Returns the missing files to which the Markdown pages below `docs` link. */
function listBrokenLinks(docs: string): readonly string[] {
  return readdirSync(docs, { recursive: true, encoding: 'utf8' })
    .filter((page) => page.endsWith('.md'))
    .flatMap((page) =>
      [...readFileSync(join(docs, page), 'utf8').matchAll(/\]\(([^\s:#)]+)[#)]/g)].map(
        ([, target = '']) => join(dirname(page), target),
      ),
    )
    .filter((file) => !existsSync(join(docs, file)));
}

it('install:system makes every file world-readable, even with umask 077', () => {
  const program = join(ROOT, 'scripts/install-system.js');
  const root = join(dir, 'root');
  const command = 'umask 077; DESTDIR="$1" exec "$0" "$2"';
  const result = runSync(dir, 'sh', '-c', command, process.execPath, root, program);
  expect(result).toMatchObject({ code: 0, stderr: '' });
  // A running daemon keeps executing the old version until it is restarted.
  expect(result.stdout).toContain('systemctl restart dmiod');
  const installed = readdirSync(root, { recursive: true, encoding: 'utf8' });
  expect(installed).toContain('usr/local/bin/dmio');
  const pages = [
    'SECURITY.md',
    'CONTRIBUTING.md',
    'docs/README.md',
    'docs/faq.md',
    'docs/tasks/troubleshooting.md',
  ];
  for (const page of pages) expect(installed).toContain(`usr/local/share/doc/dmiod/${page}`);
  // docs/tasks/monitoring.md refers to these files.
  expect(installed).toContain('usr/local/share/cockpit/dmiod/index.html');
  expect(installed).toContain('usr/local/share/dmiod/grafana-dashboard.json');
  expect(installed).toContain('usr/local/share/dmiod/prometheus-alerts.yml');
  const rules = readFileSync(join(root, 'etc/udev/rules.d/64-0-dmiod.rules'), 'utf8');
  expect(rules).toContain('"/usr/local/lib/dmiod/dmiod-probe ');
  expect(rules).toContain('"/usr/bin/partx ');
  expect(installed).toContain('usr/local/lib/dmiod/dmiod-probe');
  expect(installed).toContain('etc/initramfs-tools/hooks/dmiod');
  // docs/tasks/pair.md refers to these files.
  expect(installed).toContain('usr/local/share/dmiod/pair/cluster.xml');
  expect(statSync(join(root, 'usr/lib/ocf/resource.d/dmiod/device')).mode & 0o777).toBe(0o755);
  const isUnreadableByOthers = (path: string): boolean => {
    const stats = statSync(join(root, path));
    return (stats.mode & (stats.isDirectory() ? 0o5 : 0o4)) === 0;
  };
  expect(installed.filter(isUnreadableByOthers)).toEqual([]);
});

it('installs working links and the npm packages that are loaded on demand, and uninstalls every file', () => {
  const root = join(dir, 'round-trip');
  const runScript = (...args: readonly string[]): unknown =>
    runSync(join(ROOT, 'scripts'), 'env', `DESTDIR=${root}`, process.execPath, ...args);
  mkdirSync(join(root, 'etc/dmiod'), { recursive: true });
  writeFileSync(join(root, 'etc/dmiod/monitor'), 'OPTIONS="--mail me"\n');
  expect(runScript('install-system.js')).toMatchObject({ code: 0, stderr: '' });
  expect(readFileSync(join(root, 'etc/dmiod/dmiod.toml'), 'utf8')).toContain('mail = ["me"]');
  expect(listBrokenLinks(join(root, 'usr/local/share/doc/dmiod'))).toEqual([]);
  const load = 'require("koffi").load("libc.so.6"); require("pino-pretty")()';
  const lib = join(root, 'usr/local/lib/dmiod');
  expect(runSync(lib, process.execPath, '--input-type=commonjs', '-e', load)).toMatchObject({
    code: 0,
  });
  expect(runScript('uninstall-system.js', '--purge')).toMatchObject({ code: 0, stderr: '' });
  expect(runSync(root, 'find', '.', '!', '-type', 'd').stdout).toBe('');
});

it.each([
  'debian/control',
  'systemd/dmiod.service',
  'docs/setup/installation.md',
  'systemd/man/dmiod.8',
])('%s says that the group of the control socket is as powerful as root', (path) => {
  expect(readFileSync(join(ROOT, path), 'utf8')).toMatch(
    /group\b.{0,80} is (as powerful as|equivalent to) root/s,
  );
});
