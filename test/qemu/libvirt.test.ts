// Runs a guest from the XML in docs/virtual-machines.md. Two instances of libvirtd, each in its own namespaces, play two
// hosts that reach the same daemon at /run/dmiod/nbd.sock.
import { spawn, type ChildProcess } from 'node:child_process';
import { chmodSync, existsSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

import type { ClientsReport } from '../../core/control/clients.ts';
import { dmio, startDaemon } from '../support/process/programs.ts';
import { CHILD_ENV, runAsync, runOrThrow, type RunResult } from '../support/process/run.ts';
import { DMIO } from '../support/process/test-process.ts';
import { ROOT } from '../support/root.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';
import { GuestConsole } from './console.ts';
import { findDocumented } from './documented.ts';
import { buildImage, formatDisk, KERNEL_ARGS } from './image.ts';

const dir = createTempDir();
const guestConsole = new GuestConsole(join(dir, 'console.log'));
const DISK = findDocumented(/<disk type=[^]*?<\/disk>/);
const hosts: ChildProcess[] = [];

afterAll(() => {
  for (const host of hosts) host.kill('SIGKILL');
});

async function startHost(name: string): Promise<void> {
  const namespaces = ['--mount', '--uts', '--net', '--pid', '--mount-proc', '--kill-child'];
  const script = [
    join(ROOT, 'test/qemu/libvirt-host.sh'),
    dir,
    name,
    join(ROOT, 'systemd/libvirt-hook'),
  ];
  const command = ['--pdeathsig', 'KILL', 'unshare', ...namespaces, 'sh', ...script];
  hosts.push(spawn('setpriv', command, { env: CHILD_ENV, stdio: ['ignore', 'ignore', 'inherit'] }));
  await pollUntil(() => existsSync(join(dir, name, 'libvirt-sock')));
}

const getUri = (host: string): string => `qemu+unix:///system?socket=${dir}/${host}/libvirt-sock`;
const tryVirsh = (host: string, line: string): Promise<RunResult> =>
  runAsync(dir, 'virsh', '-c', getUri(host), ...line.split(' '));

async function virsh(host: string, line: string): Promise<string> {
  const { code, stdout, stderr } = await tryVirsh(host, line);
  if (code !== 0) throw new Error(`virsh ${line} on ${host}: ${stderr}`);
  return stdout;
}

const formatMigration = (to: string): string =>
  `migrate --live vm1 ${getUri(to)} --migrateuri unix://${dir}/migration.sock`;
const listClients = (): ClientsReport['clients'] =>
  (JSON.parse(dmio(dir, '--json', 'clients', 'vm1').stdout) as ClientsReport).clients;

async function writeDomain(name: string, disk: string): Promise<void> {
  const { kernel, initrd } = await buildImage();
  const log = name === 'vm1' ? 'console.log' : `${name}.log`;
  const xml = `<domain type='qemu'><name>${name}</name><memory unit='MiB'>128</memory>
    <os><type>hvm</type><kernel>${kernel}</kernel><initrd>${initrd}</initrd><cmdline>${KERNEL_ARGS}</cmdline></os>
    <features><acpi/></features>
    <devices>${disk}<serial type='file'><source path='${dir}/${log}' append='on'/></serial>
    <controller type='usb' model='none'/><memballoon model='none'/></devices></domain>`;
  writeFileSync(join(dir, `${name}.xml`), xml);
}

/** Resumes the guest if an I/O error has paused it, until the guest has written again. */
async function resumeAndWrite(host: string): Promise<void> {
  const goal = guestConsole.syncedWrites + 20;
  await pollUntil(async () => {
    if ((await virsh(host, 'domstate vm1 --reason')).includes('I/O error'))
      await virsh(host, 'resume vm1');
    return guestConsole.syncedWrites >= goal;
  });
}

it('libvirt imports, migrates, grows and starts a guest as its unprivileged user', async () => {
  const daemon = await startDaemon(dir);
  const grantAccess = (): Promise<string> =>
    runOrThrow('sh', ['-c', findDocumented(/chgrp .*/).replace('/run/dmiod', dir)]);
  chmodSync(dir, 0o777);
  const wrapper = `#!/bin/sh\nexec ${process.execPath} ${DMIO} --control ${dir}/control.sock "$@"\n`;
  writeFileSync(join(dir, 'dmio'), wrapper, { mode: 0o755 });
  const create = 'create vm1 --mirror a.img b.img --size 32M --snapshot-space 16M --exclusive';
  expect(dmio(dir, ...create.split(' ')).code).toBe(0);
  await runOrThrow('truncate', ['-s', '32M', join(dir, 'old.img')]);
  await formatDisk(dir, join(dir, 'old.img'));
  await Promise.all([startHost('a'), startHost('b')]);

  await writeDomain('twin', DISK);
  expect((await tryVirsh('a', 'create twin.xml --paused')).stderr).toContain('Permission denied');
  await grantAccess();

  const oldDisk = `<disk type='file'><source file='${dir}/old.img'/><target dev='vda' bus='virtio'/>
    ${findDocumented(/<driver .*/).replace('<driver', "<driver cache='none'")}</disk>`;
  await writeDomain('vm1', oldDisk);
  await virsh('a', 'define vm1.xml');
  await virsh('a', 'start vm1');
  await guestConsole.waitForWrites(20);
  writeFileSync(join(dir, 'disk.xml'), DISK);
  await virsh('a', findDocumented(/blockcopy vm1 .*/));
  await guestConsole.waitForWrites(20);

  await virsh('a', 'destroy vm1');
  writeFileSync(join(dir, 'console.log'), '');
  await writeDomain('vm1', DISK);
  await virsh('a', 'undefine vm1');
  await virsh('a', 'create vm1.xml');
  await guestConsole.waitForWrites(20);
  const uid = Number(await runOrThrow('id', ['-u', 'libvirt-qemu']));
  expect(listClients()).toMatchObject([{ uid, readOnly: false }]);

  for (const [from, to] of [
    ['a', 'b'],
    ['b', 'a'],
    ['a', 'b'],
  ] as const) {
    await virsh(from, formatMigration(to));
    await guestConsole.waitForWrites(20);
  }

  const canceled = tryVirsh('b', `${formatMigration('a')} --bandwidth 1`);
  await pollUntil(async () =>
    (await tryVirsh('b', 'domjobinfo vm1')).stdout.includes('Data processed'),
  );
  expect(listClients()).toHaveLength(2);
  await virsh('b', 'domjobabort vm1');
  expect((await canceled).stderr).toContain('canceled');
  expect((await tryVirsh('a', 'create twin.xml --paused')).stderr).toContain('read-only');

  await daemon.stop();
  await startDaemon(dir);
  await grantAccess();
  await resumeAndWrite('b');

  expect(dmio(dir, 'wait', 'vm1', '--in-sync').code).toBe(0);
  const { stdout } = dmio(dir, 'resize', 'vm1', '64M', '--reconnect');
  await resumeAndWrite('b');
  await virsh('b', /blockresize .*/.exec(stdout)?.[0].replace('GUEST DISK', 'vm1 vda') ?? '');
  await guestConsole.waitForSize(64 * 2 ** 20);
  await guestConsole.waitForWrites(300);
});
