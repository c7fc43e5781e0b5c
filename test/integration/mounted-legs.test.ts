// Mounts the legs of a stopped mirror with the real kernel, as someone does in another PC, and checks that
// the mirror then continues from one whole leg.
import { join } from 'node:path';

import { needs } from '../support/capabilities.ts';
import { HOST_OPTIONS, useMoveFixture } from '../support/process/move-fixture.ts';
import { MoveHost } from '../support/process/move-hosts.ts';
import { runAsync } from '../support/process/run.ts';
import { pollUntil } from '../support/util/poll.ts';
import { createTempDir } from '../support/util/temp-dir.ts';

const fixture = useMoveFixture();
const URI = 'nbd+unix:///data?socket=nbd.sock';
/** Makes it look as if the last write to a file came minutes after the crash. */
const LATER = "touch -d '5 minutes'";
let host: MoveHost;

async function sh(script: string, dir = host.dir): Promise<void> {
  const { code, stdout, stderr } = await runAsync(dir, 'sh', '-ec', script);
  expect(code === 0 ? '' : `${script}: ${stdout}${stderr}`).toBe('');
}

/** Checks that leg 1 is the same as the file `before`. Unlike cmp, qemu-img does not read holes. */
function expectLegUnchanged(): Promise<void> {
  return sh('[ $(stat -c %s 1) = $(stat -c %s before) ]; qemu-img compare -f raw -F raw 1 before');
}

/** Runs the command that the status prints. */
async function adopt(): Promise<void> {
  const { state, conditions, badBlocks } = await host.status();
  expect({ state, badBlocks }).toEqual({ state: 'failed', badBlocks: [] });
  const command = conditions[0]?.command ?? '';
  expect(command).toMatch(/^dmio assemble .* --adopt \S+\/1$/);
  await host.ok(command.slice('dmio '.length));
}

/** Checks that leg 1 is left as it is in the file `before`, and then runs the command that the status prints. */
async function overwriteModifiedLeg(): Promise<void> {
  const findAdvice = async () =>
    (await host.status()).conditions.find(({ message }) => message.includes('was modified'));
  await pollUntil(async () => (await findAdvice()) !== undefined);
  await expectLegUnchanged();
  await host.ok((await findAdvice())?.command?.slice('dmio '.length) ?? '');
}

describe.each([
  ['ext4', 48, 'mke2fs -q -t ext4 -b 4096'],
  ['XFS', 320, 'mkfs.xfs -q'],
])('%s in a partition beyond the first 2 MiB', (_, sizeMib, mkfs) => {
  needs('mounts', 'loop devices');
  const SIZE = `${sizeMib + 8}M`;
  // `mount -o loop,ro` would make the device itself read-only, which a disk in another PC is not.
  const mount = (file: string, mode: string): string =>
    `loop=$(losetup -f --show -o 8M ${file}); mount -o ${mode} $loop mnt; losetup -d $loop`;

  /** Has the images `clean` and `crashed`, of a filesystem that is unmounted and of one that needs recovery. */
  const images = createTempDir();

  beforeAll(() =>
    sh(
      `mkdir mnt; truncate -s ${sizeMib}M fs; ${mkfs} fs; truncate -s ${SIZE} clean
      echo 16384 | sfdisk -q --no-tell-kernel --no-reread clean
      dd if=fs of=clean bs=1M seek=8 conv=sparse,notrunc status=none
      ${mount('clean', 'rw')}; echo synced >mnt/file; sync mnt/file; cp clean crashed; umount mnt`,
      images,
    ),
  );

  async function fill(image: 'clean' | 'crashed'): Promise<void> {
    await sh(`mkdir mnt; ln -s ${images}/${image} .
      nbdcopy --flush --destination-is-zero ${image} '${URI}'`);
  }

  /** Leaves clean legs without write stamps, as a reboot leaves disks. */
  async function killWhenClean(): Promise<void> {
    await host.ok('suspend data');
    await host.kill();
  }

  async function mountElsewhere(mode: string, ...legs: readonly string[]): Promise<void> {
    for (const leg of legs) await sh(`${mount(leg, mode)}; umount mnt; ${LATER} ${leg}`);
  }

  async function expectContent(image: string): Promise<void> {
    await host.ok('wait data --in-sync');
    const options = `driver=raw,size=${SIZE},file.filename`;
    await sh(`nbdcopy '${URI}' served
      for file in 1 2 served; do qemu-img compare --image-opts ${options}=${image} ${options}=$file; done`);
    await host.ok('status data --check');
  }

  beforeEach(async () => {
    host = await new MoveHost(join(fixture.dir, 'a'), HOST_OPTIONS).start();
    await host.ok(`create data --mirror 1 2 --size ${SIZE}`);
  });

  it('takes nothing from a leg whose journal was replayed after a crash', async () => {
    await fill('crashed');
    await host.kill();
    await mountElsewhere('ro', '1');
    await sh('cp 1 before');
    await host.start();
    await overwriteModifiedLeg();
    await expectContent('crashed');
  });

  it('leaves such a leg out if it returns to the running mirror', async () => {
    await fill('crashed');
    await host.kill();
    await sh('mv 1 away');
    await host.start();
    await sh(`${mount('away', 'rw')}; head -c 8M /dev/urandom >mnt/new; umount mnt
      ${LATER} away; cp away before; mv away 1`);
    await overwriteModifiedLeg();
    await expectContent('crashed');
  });

  it('stops if both legs were mounted, and then adopts one of them', async () => {
    await fill('clean');
    await killWhenClean();
    // ext4 writes nothing to a clean filesystem that is mounted read-only, but XFS writes to its log.
    await mountElsewhere(mkfs.includes('xfs') ? 'ro' : 'rw', '1', '2');
    await sh('cp 1 before');
    await host.start();
    await expectLegUnchanged();
    await adopt();
    await expectContent('before');
  });

  it('suspects no leg after a crash that directly follows an unmount', async () => {
    await fill('clean');
    await host.kill();
    await host.start();
    await expectContent('clean');
    expect(await host.ok('events')).not.toContain('modified');
  });
});
