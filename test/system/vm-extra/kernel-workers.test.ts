// Tests the daemon's io_uring workers on Debian 12's kernel, which starts a new worker whenever one
// blocks while another operation is waiting (daemon/engine/uring/kernel-workers.ts).
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

it('leaves only a few kernel threads behind after 300 commits', async () => {
  guest = new Guest('kernel-workers', { kernel: 'debian 12', legBytes: 2 ** 25 });
  const { code, console } = await guest.boot(`
    # A flush of each leg takes a millisecond, so that its worker blocks.
    for leg in b c; do
      disk=/dev/ubd$leg
      dmsetup create $leg --table "0 $(blockdev --getsz $disk) delay $disk 0 0 $disk 0 0 $disk 0 1"
    done
    systemctl start dmiod
    dmio create data --mirror /dev/mapper/[bc] --assume-clean
    attach
    fio --name=w --filename=/dev/nbd0 --direct=1 --rw=write --size=1200k --fdatasync=1 --thread --output=/run/fio.out
    echo WORKERS $(cat /proc/$(systemctl show -P MainPID dmiod)/task/*/comm | grep -c iou-wrk)`);
  expect(code).toBe(0);
  const workers = Number(/WORKERS (\d+)/.exec(console)?.[1]);
  expect(workers).toBeGreaterThan(0);
  expect(workers).toBeLessThanOrEqual(32);
});
