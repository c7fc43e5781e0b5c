// Tests the daemon's io_uring workers on Debian 12's kernel, which starts a new worker whenever one
// blocks while another operation is waiting (daemon/uring/kernel-workers.ts).
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

const COMMITS = 300;
const SLOW_COMMITS = 8;
const FLUSH_MS = 500;

it('keeps the number of threads small while it flushes, and flushes the legs in parallel', async () => {
  guest = new Guest('kernel-workers', { kernel: 'debian 12', legBytes: 2 ** 25 });
  const { code, console } = await guest.boot(`
    table() { echo "0 $(blockdev --getsz /dev/ubd$1) delay /dev/ubd$1 0 0 /dev/ubd$1 0 0 /dev/ubd$1 0 $2"; }
    delay_flushes() { dmsetup load $1 --table "$(table $1 $2)"; dmsetup resume $1; }
    commit() {
      fio --name=w --filename=/dev/nbd0 --direct=1 --rw=write --size=$((4 * $1))k --fdatasync=1 --thread \\
        --output-format=json | jq '.jobs[0].sync.lat_ns.min / 1e6 | floor'
    }
    for leg in b c; do dmsetup create $leg --table "$(table $leg 1)"; done
    systemctl start dmiod
    dmio create data --mirror /dev/mapper/[bc] --assume-clean
    attach
    commit ${COMMITS}
    echo WORKERS $(cat /proc/$(systemctl show -P MainPID dmiod)/task/*/comm | grep -c iou-wrk)
    for leg in b c; do delay_flushes $leg ${FLUSH_MS}; done
    echo FASTEST FLUSH $(commit ${SLOW_COMMITS})`);
  expect(code).toBe(0);
  expect(Number(/WORKERS (\d+)/.exec(console)?.[1])).toBeLessThanOrEqual(32);
  const fastestMs = Number(/FASTEST FLUSH (\d+)/.exec(console)?.[1]);
  expect(fastestMs).toBeGreaterThan(0.9 * FLUSH_MS);
  expect(fastestMs).toBeLessThan(1.8 * FLUSH_MS);
});
