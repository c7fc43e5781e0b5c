/*
 * Tests the check for the external programs that the test suite needs (support/requirements.ts). No
 * package is installed, because the tests only inspect the plan that `planInstall` returns: the
 * message to print and the apt-get commands to run. The second argument of `planInstall` says
 * whether the user is root.
 */

import { chmodSync, existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import {
  findMissing,
  findExecutable,
  planInstall,
  REQUIREMENTS,
  withoutServices,
  buildSearchPath,
} from '../../support/requirements.ts';
import { runSync } from '../../support/process/run.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const fio = { command: 'fio', debianPackage: 'fio', reason: 'load' };
const mke2fs = { command: 'mke2fs', debianPackage: 'e2fsprogs', reason: 'make' };
const e2fsck = { command: 'e2fsck', debianPackage: 'e2fsprogs', reason: 'check' };

describe('requirements', () => {
  it('finds an executable file, but not a directory or a missing file', () => {
    const dir = createTempDir();
    writeFileSync(join(dir, 'fio'), '#!/bin/sh\n');
    chmodSync(join(dir, 'fio'), 0o755);
    expect(findExecutable('fio', ['/nonexistent', dir])).toBe(join(dir, 'fio'));
    expect(findExecutable('absent', [dir])).toBeUndefined();
    expect(findExecutable('.', [dir])).toBeUndefined();
    expect(findMissing([fio, mke2fs, e2fsck], [dir])).toEqual([mke2fs, e2fsck]);
  });

  it("searches sbin even if the user's PATH does not include it", () => {
    expect(buildSearchPath('/home/me/bin::/usr/bin')).toEqual([
      '/home/me/bin',
      '/usr/bin',
      '/usr/local/sbin',
      '/usr/sbin',
      '/sbin',
      '/bin',
      '/usr/lib/cockpit',
    ]);
    expect(buildSearchPath(undefined)).toContain('/usr/sbin');
  });

  it('installs each missing package once when run as root', () => {
    const plan = planInstall([mke2fs, e2fsck, fio], true);
    expect(plan).toMatchObject({
      kind: 'install',
      commands: [['update'], ['install', '-y', '--no-install-recommends', 'e2fsprogs', 'fio']],
    });
  });

  it('prints the missing programs and the apt-get command when not run as root', () => {
    expect(planInstall([mke2fs, fio], false)).toEqual({
      kind: 'stop',
      message: [
        'The tests need programs that are not installed:',
        '  mke2fs (e2fsprogs): make',
        '  fio (fio): load',
        'Install them, then run the tests again:',
        'sudo apt-get update && sudo apt-get install -y --no-install-recommends e2fsprogs fio',
      ].join('\n'),
    });
  });

  it('lists each command once, with a Debian package name and a reason', () => {
    const commands = REQUIREMENTS.map(({ command }) => command);
    expect(new Set(commands).size).toBe(commands.length);
    for (const { debianPackage, reason } of REQUIREMENTS) {
      expect(debianPackage).toMatch(/^[a-z0-9][a-z0-9+.-]+$/);
      expect(reason).not.toBe('');
    }
  });
});

describe('the installation of packages', () => {
  it('forbids starting services only for itself, and removes that policy even if it fails', () => {
    const root = createTempDir();
    const policy = join(root, 'usr/sbin/policy-rc.d');
    const install = (): never => {
      expect(runSync(root, 'env', 'DMIOD_NO_SERVICES=1', policy).code).toBe(101);
      expect(runSync(root, policy).code).toBe(0);
      throw new Error('apt-get failed');
    };
    expect(() => withoutServices(install, root)).toThrow('apt-get failed');
    expect(existsSync(policy)).toBe(false);
  });

  it("keeps the administrator's policy", () => {
    const root = createTempDir();
    const policy = join(root, 'usr/sbin/policy-rc.d');
    mkdirSync(join(root, 'usr/sbin'), { recursive: true });
    writeFileSync(policy, 'own');
    expect(withoutServices(() => readFileSync(policy, 'utf8'), root)).toBe('own');
    expect(readFileSync(policy, 'utf8')).toBe('own');
  });
});
