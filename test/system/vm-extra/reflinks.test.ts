// On Debian 12's kernel, SEEK_DATA skips data in a reflinked file on XFS (daemon/host/os/seek-data.ts).
import { ALLOW_SMALL_XFS, Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

/** Writes a block of random data at each of the given block numbers of the mirror. */
const WRITE = `write() {
  for block; do dd if=/dev/urandom of=/dev/nbd0 bs=4k seek=$block count=1 oflag=direct conv=fsync status=none; done
}`;

async function runOnXfs(script: string): Promise<number | null> {
  guest = new Guest('reflinks', { kernel: 'debian 12' });
  const { code } = await guest.boot(`${ALLOW_SMALL_XFS}; ${WRITE}
    mkfs.xfs -q /dev/ubdb; mount /dev/ubdb /mnt
    ${script}`);
  return code;
}

it('makes incremental backups that can be verified', async () => {
  const script = `dmio create data --mirror /root/a /root/b --size 96M --snapshot-space 8M; attach
    write 0 8192 16384; dmio backup data /mnt/backup
    write 1; echo 1 > /proc/sys/vm/drop_caches; dmio backup data /mnt/backup
    umount /mnt; mount /dev/ubdb /mnt
    dmio verify /mnt/backup`;
  expect(await runOnXfs(script)).toBe(0);
});

it('copies all data from a leg of which the operator has made a reflink', async () => {
  const script = `dmio create data --mirror /mnt/a /mnt/b --size 16M; attach
    dmio leg fail data /mnt/b
    write 1024 1044; cp --reflink /mnt/a /mnt/copy; write 1024
    echo 1 > /proc/sys/vm/drop_caches
    nbdcopy 'nbd+unix:///data?socket=/run/dmiod/nbd.sock' /root/image
    cmp /root/image /dev/nbd0`;
  expect(await runOnXfs(script)).toBe(0);
});
