// The power-cut scenario of the VM tests. A writer in a user-mode-linux guest appends and fsyncs
// numbered records in a file on a mirror, and the host kills the guest at a random moment. The
// writer prints `FOUND n` for the records that exist when it starts, and acknowledges each fsync
// with `ACK n`. After each cut, all acknowledged records must exist, and repeated reads of the
// device must return the same data.
import { setTimeout as sleep } from 'node:timers/promises';

import { Prng } from '../../../support/util/prng.ts';
import { Guest } from './guest.ts';
import { parseLastAcked, parseFoundCount, INSTALL_WRITER } from './record-writer.ts';
import { IS_LONG_RUN, SEED } from '../../../support/long-run.ts';
import { basename } from 'node:path';

interface PowerCutOptions {
  /** The number of power cuts in CI. The soak makes 20. */
  readonly cuts: number;
  /** Describes the legs `a` and `b` in the test title. */
  readonly legKind: string;
  readonly a: string;
  readonly b: string;
}

/**
 * Hashes the whole device three times, twice right after the boot and once after the resync, and
 * requires equal hashes. Reads alternate between the two legs. The script issues one extra read
 * after the first pass, so that the second pass reads each block from the other leg.
 */
const STABLE_READS_SCRIPT = `
  all() { dd if=/dev/nbd0 iflag=direct bs=1M status=none | sha256sum; }
  one=$(all)
  dd if=/dev/nbd0 iflag=direct bs=4096 count=1 of=/dev/null status=none
  two=$(all)
  dmio wait data --in-sync --timeout 600
  three=$(all)
  [ "$one" = "$two" ] && [ "$two" = "$three" ] || { echo "FAILED: unstable reads: $one $two $three"; exit 1; }`;

/**
 * Registers the scenario as a test in the calling file, with the guest paths `a` and `b` as the legs.
 * After the last cut, the test also runs e2fsck and compares the legs. It verifies the checksums on
 * both legs too.
 */
export function itSurvivesPowerCuts({ cuts, legKind, a, b }: PowerCutOptions): void {
  const cutCount = IS_LONG_RUN ? 20 : cuts;
  let guest: Guest;
  afterEach(() => guest.destroy());

  const title = `${cutCount} power cuts (legs on ${legKind})`;
  it(`keeps all fsynced data and returns stable reads after ${title}`, async () => {
    const prng = new Prng(SEED);
    guest = new Guest(`power-cut-${basename(a)}`);
    const first = await guest.boot(
      `mkdir -p /var/legs
      dmio create data --mirror ${a} ${b} --size 64M --read-policy round-robin >/dev/null
      attach --persistent
      mkfs.ext4 -q /dev/nbd0
      dmio detach data
      ${INSTALL_WRITER}`,
      { orderly: true },
    );
    expect(first.code).toBe(0);

    let acked = 0;
    for (let cut = 1; cut <= cutCount; cut += 1) {
      const boot = guest.start(`${STABLE_READS_SCRIPT}
        mount /dev/nbd0 /srv
        perl /root/writer.pl`);
      await boot.waitForConsole(/FOUND \d+|FAILED/);
      expect(boot.console).not.toContain('FAILED');
      const hasAllAcked = parseFoundCount(boot.console) >= acked;
      expect({ cut, hasAllAcked }).toEqual({ cut, hasAllAcked: true });
      await boot.waitForConsole(/ACK \d+/);
      await sleep(prng.below(1500));
      await boot.cutPower();
      acked = Math.max(acked, parseLastAcked(boot.console));
    }
    process.stdout.write(`${legKind}: ${cutCount} power cuts, ${acked} acknowledged records\n`);
    const last = await guest.boot(`${STABLE_READS_SCRIPT}
      mount /dev/nbd0 /srv
      perl /root/writer.pl check
      umount /srv
      e2fsck -fn /dev/nbd0
      dmio detach data
      systemctl stop dmiod.socket dmiod
      legs_equal ${a} ${b}
      dmio verify ${a} && dmio verify ${b} || echo FAILED`);
    expect(last.console).not.toContain('FAILED');
    expect(last.code).toBe(0);
    expect(last.console).toMatch(/: [1-9]\S* .* covered by checksums, no corruption/);
    expect(parseFoundCount(last.console)).toBeGreaterThanOrEqual(acked);
    expect(acked).toBeGreaterThan(cutCount);
  });
}
