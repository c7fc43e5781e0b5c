// What is installed is for everybody, whatever umask root has; and what it tells them.
import { readdirSync, readFileSync, statSync } from 'node:fs';
import { join } from 'node:path';

import { ROOT } from '../../support/root.ts';
import { run } from '../../support/process/run.ts';
import { tempDirectory } from '../../support/util/temp-dir.ts';

const folder = tempDirectory();

it('install:system with umask 077', () => {
  const program = join(ROOT, 'scripts/install-system.js');
  const root = join(folder, 'root');
  const command = 'umask 077; DESTDIR="$1" exec "$0" "$2"';
  const ran = run(folder, 'sh', '-c', command, process.execPath, root, program);
  expect(ran).toMatchObject({ code: 0, stderr: '' });
  // An older one that runs goes on with the old program.
  expect(ran.stdout).toContain('systemctl restart dmiod');
  const installed = readdirSync(root, { recursive: true, encoding: 'utf8' });
  expect(installed).toContain('usr/local/bin/dmio');
  const pages = ['SECURITY.md', 'CONTRIBUTING.md', 'docs/README.md', 'docs/troubleshooting.md'];
  for (const page of pages) expect(installed).toContain(`usr/local/share/doc/dmiod/${page}`);
  // docs/monitoring.md names them.
  expect(installed).toContain('usr/local/share/cockpit/dmiod/index.html');
  expect(installed).toContain('usr/local/share/dmiod/grafana-dashboard.json');
  expect(installed).toContain('usr/local/share/dmiod/prometheus-alerts.yml');
  // docs/pair.md does.
  expect(installed).toContain('usr/local/share/dmiod/pair/cluster.xml');
  expect(statSync(join(root, 'usr/lib/ocf/resource.d/dmiod/device')).mode & 0o777).toBe(0o755);
  const isClosed = (path: string): boolean => {
    const facts = statSync(join(root, path));
    return (facts.mode & (facts.isDirectory() ? 0o5 : 0o4)) === 0;
  };
  expect(installed.filter(isClosed)).toEqual([]);
});

it.each([
  'scripts/package-deb.js',
  'systemd/dmiod.service',
  'systemd/README.md',
  'systemd/man/dmiod.8',
])('%s says that the group of the control socket is as powerful as root', (path) => {
  expect(readFileSync(join(ROOT, path), 'utf8')).toMatch(
    /group\b.{0,80} is (as powerful as|equivalent to) root/s,
  );
});

// A label and a UUID are those of every leg, too: what mounts by them may mount, and write, one leg alone.
it.each(['systemd/README.md', 'systemd/fstab.example'])(
  '%s mounts the device that the attach unit is told to take',
  (page) => {
    const text = readFileSync(join(ROOT, page), 'utf8');
    const [, device = ''] = /\bDEVICE=(\/dev\/nbd\d+)\b/.exec(text) ?? [];
    const mounted = [...text.matchAll(/^(?:echo ')?(\S+) +\/srv\/data +ext4 /gm)];
    expect(mounted.map(([, what]) => what)).toEqual([device]);
  },
);
