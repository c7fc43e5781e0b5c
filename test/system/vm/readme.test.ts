// Runs the commands of README.md and of two sections of docs/tasks/recipes.md in a user-mode-linux guest
// with the package installed, and compares the output with the transcripts in README.md. Also tests
// the alerts of a host without any configuration, with a fake sendmail, the monitor's sandbox, and the
// monthly scrub service. The README's commands create the mirror `data` of /srv/a.img and /srv/c.img, which
// the rest of the script uses.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import {
  diffOutput,
  splitOutputs,
  commandsToScript,
  sectionToScript,
  parseDocCommands,
} from '../../support/repository/console-blocks.ts';
import { ROOT } from '../../support/root.ts';
import { Guest } from './support/guest.ts';
import { describeSteps } from './support/steps.ts';

const readDoc = (path: string): string => readFileSync(join(ROOT, path), 'utf8');
const README = readDoc('README.md');
const commands = parseDocCommands('README.md', README);
/** The walkthrough's shell commands that test the alerts. */
const alertScript = sectionToScript(README, 'Five-minute walkthrough');
const RECIPES = readDoc('docs/tasks/recipes.md');
/** The recipe involves two machines, and the guest acts as both. */
const remoteLegScript = sectionToScript(RECIPES, 'Add a leg on another machine')
  .replace('192.0.2.10', '127.0.0.1')
  .replace('//backup/', '//127.0.0.1/')
  .replaceAll('/dev/sdb', '/dev/ubdb');
const tlsScript = sectionToScript(RECIPES, 'Set up TLS for one client').replace(
  'HOST',
  '127.0.0.1',
);

describeSteps(
  'the commands of the README and the recipes',
  () => new Guest('readme', { legBytes: 384 * 2 ** 20 }),
  {
    steps: [
      {
        name: 'warn at the end of create that nobody will be told without a mail program',
        script: `
          systemctl start dmiod
          for i in 0 1; do dmsetup create disk$i --table "0 65536 linear /dev/ubdc $((i * 65536))"; done
          dmio create plain --mirror /dev/mapper/disk{0,1} --size 8M | tail -1 | grep 'nobody will be told'`,
      },
      {
        name: 'mail root about a corrupt block and repair it, with no other setup than a mail program',
        script: `
          # Like Postfix, this sendmail can write to its queue only through a setgid program.
          MAIL=/var/spool/queue/mail
          install -d -m 770 -g mail /var/spool/queue; install -m 660 -g mail /dev/null $MAIL
          install -m 2755 -g mail /usr/bin/tee /usr/sbin/postdrop
          printf '#!/bin/sh\\nexec /usr/sbin/postdrop -a %s\\n' $MAIL > /usr/sbin/sendmail
          chmod +x /usr/sbin/sendmail
          await_mail() { until grep "$1" $MAIL; do sleep 0.2; done; }
          plain='nbd+unix:///plain?socket=/run/dmiod/nbd.sock'
          head -c 1M /dev/urandom > /run/block; nbdcopy --flush /run/block $plain
          # The restart marks the mirror clean, so that no interrupted write can explain the mismatch.
          systemctl restart dmiod; dmio wait plain --in-sync
          # The data begins at 1 MiB of each disk. The read below finds the block on the first leg.
          dd if=/dev/urandom of=/dev/ubdc bs=4k seek=256 count=1 oflag=direct status=none
          nbdcopy $plain /run/read; cmp -n 1M /run/block /run/read
          await_mail 'plain: .*checksum'; grep -x 'To: root' $MAIL
          dd if=/dev/ubdc bs=1M skip=1 count=1 iflag=direct status=none | cmp - /run/block`,
      },
      {
        name: 'mail root about a dead disk',
        script: `
          dmsetup wipe_table disk1; nbdcopy --flush /run/block $plain
          await_mail 'plain is DEGRADED'; cat $MAIL
          dmio remove plain`,
      },
      {
        name: 'print what the transcripts show',
        script: `
          { ${commandsToScript(commands)} } > /host/printed 2>&1`,
        check: (_, guest) => {
          const outputs = splitOutputs(readFileSync(join(guest.shareDir, 'printed'), 'utf8'));
          expect(
            commands.flatMap((command, i) => diffOutput(command, outputs[i] ?? []) ?? []),
          ).toEqual([]);
          expect(commands).toHaveLength(outputs.length);
        },
      },
      {
        name: 'send a test alert, and a mail for a failed leg',
        script: `
          ${alertScript}
          grep 'This is a test' $MAIL
          dmio leg fail data /srv/a.img
          await_mail 'data is DEGRADED: 1 of 2 legs in sync'`,
      },
      {
        name: 'run the monitor without privileges',
        script: `
          monitor=/proc/$(systemctl show -p MainPID --value dmiod-monitor)
          test "$(stat -c %U $monitor)" = dmiod-monitor
          for set in Prm Eff Amb; do grep "^Cap$set:.0*$" $monitor/status; done
          grep ^Cap $monitor/status
          as_monitor() { setpriv --reuid dmiod-monitor --regid dmiod-monitor --init-groups "$@"; }
          as_monitor dmio ls; fails as_monitor dmio suspend data`,
      },
      {
        name: "let the monitor take over a handler from its old file and call a webhook, without logging the webhook's secret",
        script: `
          printf '#!/bin/sh\\necho "$1 $2" >> /var/lib/dmiod-monitor/ran\\n' > /usr/local/bin/handler
          chmod +x /usr/local/bin/handler
          cp /etc/dmiod/dmiod.toml /root/dmiod.toml
          printf '\\xef\\xbb\\xbfOPTIONS="--run /usr/local/bin/handler"\\r\\n' > /etc/dmiod/monitor
          dmio monitor --convert
          (umask 077; echo http://127.0.0.1:8/SECRET > /etc/dmiod/webhook)
          systemctl restart dmiod-monitor
          dmio doctor | grep -E '^ok +monitor +alerts go to root, the webhook at http://127.0.0.1:8, and /usr/local/bin/handler$'
          until grep -s 'degraded data' /var/lib/dmiod-monitor/ran; do sleep 0.2; done
          until journalctl -u dmiod-monitor | grep 'webhook at http://127.0.0.1:8: ECONNREFUSED'; do sleep 0.2; done
          journalctl -u dmiod-monitor > /root/journal; fails grep SECRET /root/journal
          jq -e '.names | index("data")' /var/lib/dmiod-monitor/devices
          cp /root/dmiod.toml /etc/dmiod/dmiod.toml`,
      },
      {
        name: 're-add the failed leg',
        script: `
          dmio leg re-add data /srv/a.img
          dmio wait data --in-sync`,
      },
      {
        name: 'lead to working scrub and backup services',
        script: `
          systemctl is-active dmiod-scrub.timer
          # Use a mirror of its own, because "data" is not due for a scrub, and a backup adds a snapshot store.
          dmio create small --mirror /srv/small-a.img /srv/small-b.img --size 16M
          systemctl start dmiod-scrub
          journalctl -u dmiod-scrub -o cat --no-pager | grep 'small: scrub done, no mismatches'
          systemctl start dmiod-backup@small; systemctl start dmiod-backup@small
          for image in /var/backups/dmiod/small/*.img; do dmio verify $image; done
          dmio remove small
          fails systemctl start dmiod-backup@small; systemctl reset-failed dmiod-backup@small
          dmio create 'my small-1' --mirror /srv/my-a.img /srv/my-b.img --size 16M
          systemctl start 'dmiod-snapshot@my small-1'; dmio snapshot ls 'my small-1' | grep @hourly-
          dmio remove 'my small-1' --force`,
      },
      {
        name: 'lead to units that unmount when they stop',
        script: `
          # Both sandboxed units must be able to unmount in the host's mount namespace.
          systemctl stop dmiod-detach; fails mountpoint /mnt
          echo DEVICE=/dev/nbd0 > /etc/dmiod/attach/data
          systemctl start dmiod-attach@data; mount /dev/nbd0 /mnt
          systemctl stop dmiod-attach@data; fails mountpoint /mnt
          dmio attach data /dev/nbd0`,
      },
      {
        name: 'add a leg on another machine',
        script: `
          cd /etc/dmiod
          cp dmiod.toml before
          ${remoteLegScript}
          dmio wait data --in-sync
          blockdev --getsize64 /dev/dmiod/data > /root/size; legs_equal /srv/c.img /dev/ubdb
          dmio leg remove data nbd://127.0.0.1/spare`,
      },
      {
        name: 'set up TLS for one client',
        script: `
          cp before dmiod.toml
          ${tlsScript}
          cmp copy.img /dev/dmiod/data
          dmio detach data`,
      },
    ],
  },
);
