// Checks that debian/control provides for everything that the package runs without a person.
import { readFileSync } from 'node:fs';
import { basename, join } from 'node:path';

import { runProgram } from '../../support/process/run.ts';
import { listCommands } from '../../support/repository/shell-commands.ts';
import { readSourceFiles, type SourceFile } from '../../support/repository/sources.ts';
import { ROOT } from '../../support/root.ts';

const CONTROL = readFileSync(join(ROOT, 'debian/control'), 'utf8');
const DEPENDS = /^Depends: (.*)/m.exec(CONTROL)?.[1]?.split(', ') ?? [];

/** The package of each program that is not in one of Debian's essential packages. */
const PACKAGES: Readonly<Record<string, string>> = {
  jq: 'jq',
  systemctl: 'systemd',
  'systemd-escape': 'systemd',
  'systemd-notify': 'systemd',
  'systemd-run': 'systemd',
  'systemd-sysctl': 'systemd',
};
/** A unit cannot run without systemd, and the maintainer scripts check for /run/systemd/system. */
const INSTALLED = ['systemd', ...DEPENDS.map((entry) => entry.split(' ')[0])];
/** The keywords and builtins of dash, and the function that initramfs-tools gives to a hook. */
const BUILTINS =
  'fi for done } esac . : [ break cd continue echo exit kill printf read return set shift wait copy_exec';

/** Returns the programs of a unit, a file of udev rules or a script. */
function listPrograms({ path, text }: SourceFile): string[] {
  const inShell = (script: string): string[] =>
    listCommands(script).filter((name) => !BUILTINS.split(' ').includes(name));
  if (text.startsWith('#!')) return inShell(text);
  const line = path.endsWith('.rules')
    ? /\b(?:RUN|PROGRAM|IMPORT\{program\})[+=]+"([^"\s]+)([^"]*)/g
    : /^Exec\w+=[-+!@:]*(\S+)(.*)/gm;
  return [...text.replaceAll('\\\n', ' ').matchAll(line)].flatMap(([, program = '', args = '']) => [
    program,
    ...inShell(/^ -c '(.*)'/.exec(args)?.[1]?.replaceAll('$$', '$') ?? ''),
  ]);
}

function listEssentialPrograms(): Set<string> {
  const table = runProgram('dpkg-query', '--show', '--showformat=${Essential} ${binary:Package}\n');
  const packages = [...table.matchAll(/^yes (.*)/gm)].map(([, name = '']) => name);
  const files = runProgram('dpkg-query', '--listfiles', ...packages).split('\n');
  return new Set(files.filter((file) => file.includes('bin/')).map((file) => basename(file)));
}

it('finds the commands in conditions, pipes, substitutions and cases', () => {
  const script = `f() { a 2>&1 | b; }\nif ! x=$(c "$(d ')')"); then f; fi\ncase $((1)) in p | q) e ;; r) "/g" ;; esac`;
  expect(listCommands(script).sort()).toEqual(['/g', 'a', 'b', 'c', 'd', 'e', 'fi', '}']);
});

it('runs only programs of dmiod, of essential packages and of its dependencies', () => {
  const essential = listEssentialPrograms();
  const isProvided = (program: string): boolean =>
    /\/usr\/(lib\/dmiod\/|bin\/dmiod?$)/.test(program) ||
    essential.has(basename(program)) ||
    INSTALLED.includes(PACKAGES[basename(program)] ?? '');
  // A person runs setup and hardware-test, which check for their programs, and Pacemaker runs pair/device.
  const files = readSourceFiles('').filter(({ path }) =>
    /^(debian\/dmiod\.p[a-z]+|systemd\/(udev\/.*|.*\.(service|socket)|(?!setup$|hardware-test$)[a-z-]+))$/.test(
      path,
    ),
  );
  const uses = files.flatMap((file) =>
    listPrograms(file).map((program) => ({ path: file.path, program })),
  );
  expect(uses).toContainEqual({ path: 'debian/dmiod.prerm', program: 'jq' });
  expect(uses).toContainEqual({ path: 'systemd/udev/64-0-dmiod.rules', program: '/usr/bin/partx' });
  expect(uses.filter(({ program }) => !isProvided(program))).toEqual([]);
});

it('accepts only the major version of Node.js that runs the tests', () => {
  const major = Number.parseInt(process.versions.node, 10);
  const manifest: unknown = JSON.parse(readFileSync(join(ROOT, 'package.json'), 'utf8'));
  expect(manifest).toMatchObject({ engines: { node: `^${major}` } });
  expect(DEPENDS.filter((entry) => entry.startsWith('nodejs'))).toEqual([
    `nodejs (>= ${major})`,
    `nodejs (<< ${major + 1}~)`,
  ]);
});
