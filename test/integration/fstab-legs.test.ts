// While a mirror is stopped, `mount -a` can find one of its legs. Applications then write to that leg alone.
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { runAsync } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';

needs('mounts', 'loop devices');
const fixture = useMoveFixture();
const UUID = '0f57ab00-1111-4222-8333-444455556666';
let host: MoveHost;
let leg: string;
let otherLeg: string;

async function sh(script: string): Promise<string> {
  const { code, stdout, stderr } = await runAsync(host.dir, 'sh', '-ec', script);
  expect(code === 0 ? '' : `${script}: ${stdout}${stderr}`).toBe('');
  return stdout.trim();
}

function setFstab(source: string): void {
  writeFileSync(join(host.dir, 'fstab'), `${source} /srv/data ext4 defaults 0 2\n`);
}

/** Waits until the daemon has refused to re-add the leg, and returns the command that the status prints. */
async function waitForRefusal(): Promise<string> {
  let command = '';
  await pollUntil(async () => {
    const { conditions } = await host.status();
    command = conditions.find(({ message }) => message.includes('Mount the leg'))?.command ?? '';
    return command !== '';
  });
  return command;
}

const listFiles = (): Promise<string> => sh(`debugfs -R ls 1`);

beforeEach(async () => {
  const dir = join(fixture.dir, 'a');
  host = new MoveHost(dir, { ...HOST_OPTIONS, wrapper: ['env', `LIBMOUNT_FSTAB=${dir}/fstab`] });
  setFstab('/dev/dmiod/data');
  await host.start();
  await sh(`mkdir mnt; truncate -s 32M 1 2; mke2fs -q -t ext4 -U ${UUID} -L 'my data' 1 24M`);
  leg = await sh('losetup -f --show 1');
  otherLeg = await sh('losetup -f --show 2');
  await host.ok(`create data --mirror ${leg} ${otherLeg} --from ${leg}`);
  await host.ok('wait data --in-sync');
  await host.kill('SIGTERM');
  await sh(`mount ${leg} mnt; echo text >mnt/newest; sync mnt/newest`);
});

afterEach(() => sh(`! mountpoint -q mnt || umount mnt; losetup -d ${leg} ${otherLeg}`));

it.each([`UUID=${UUID}`, 'LABEL="my\\040data"', 'the path of the leg'])(
  'keeps the files on a leg that fstab names by %s, even after the line is corrected',
  async (source) => {
    setFstab(source.includes('=') ? source : leg);
    await sh('umount mnt');
    await host.start();
    await waitForRefusal();
    setFstab('/dev/dmiod/data');
    await host.kill();
    await host.start();
    const command = await waitForRefusal();
    expect(await listFiles()).toContain('newest');

    await host.ok(command.slice('dmio '.length));
    await host.ok('wait data --in-sync');
    await sh('cmp -n 24M 1 2');
    expect(await listFiles()).not.toContain('newest');
  },
);

it('keeps the files on a leg that is unmounted only after the mirror has started', async () => {
  setFstab(`UUID=${UUID}`);
  await host.start();
  await sh('umount mnt');
  await waitForRefusal();
  setFstab('/dev/dmiod/data');
  await host.kill();
  await host.start();
  await waitForRefusal();
  expect(await listFiles()).toContain('newest');
});

it.each([
  'before the daemon starts',
  'while the mirror runs without the mounted leg',
  'between two starts',
])('keeps the files on a leg whose line is corrected %s', async (when) => {
  setFstab(`UUID=${UUID}`);
  if (when !== 'before the daemon starts') await host.start();
  if (when === 'between two starts') await host.kill('SIGTERM');
  setFstab('/dev/dmiod/data');
  await sh('umount mnt');
  if (!when.startsWith('while')) await host.start();
  await waitForRefusal();
  expect(await listFiles()).toContain('newest');
});

it('overwrites a mounted leg that fstab cannot find', async () => {
  await sh('umount mnt');
  await host.start();
  await host.ok('wait data --in-sync');
  expect(await listFiles()).not.toContain('newest');
});
