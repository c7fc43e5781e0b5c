// Runs the commands of README.md and of two sections of docs/tasks/recipes.md in a user-mode-linux guest
// with the package installed, and compares the output with the transcripts in README.md. Also tests
// the sandboxed monitor, with a fake sendmail, and the monthly scrub service. The README's commands create
// the mirror `data` of /srv/a.img and /srv/c.img, which the rest of the script uses.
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
/** The walkthrough's shell commands that set up mail alerts. */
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
        name: 'print what the transcripts show',
        script: `
          systemctl start dmiod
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
        name: 'set up a monitor that sends mail for a failed leg',
        script: `
          # Like Postfix, this sendmail can write to its queue only through a setgid program.
          install -d -m 770 -g mail /var/spool/queue; install -m 660 -g mail /dev/null /var/spool/queue/mail
          install -m 2755 -g mail /usr/bin/tee /usr/sbin/postdrop
          printf '#!/bin/sh\\nexec /usr/sbin/postdrop -a /var/spool/queue/mail\\n' > /usr/sbin/sendmail
          chmod +x /usr/sbin/sendmail
          ${alertScript}
          dmio leg fail data /srv/a.img
          until grep 'data is DEGRADED: 1 of 2 legs in sync' /var/spool/queue/mail; do sleep 0.2; done`,
      },
      {
        name: 'run the monitor without privileges',
        script: `
          monitor=/proc/$(systemctl show -p MainPID --value dmiod-monitor)
          test "$(stat -c %U $monitor)" = dmiod-monitor
          grep '^CapEff:.0*$' $monitor/status
          as_monitor() { setpriv --reuid dmiod-monitor --regid dmiod-monitor --init-groups "$@"; }
          as_monitor dmio ls; fails as_monitor dmio suspend data`,
      },
      {
        name: "let the monitor run a handler and call a webhook, without logging the webhook's secret",
        script: `
          printf '#!/bin/sh\\necho "$1 $2" >> /var/lib/dmiod-monitor/ran\\n' > /usr/local/bin/handler
          chmod +x /usr/local/bin/handler
          echo 'OPTIONS="--run /usr/local/bin/handler"' > /etc/dmiod/monitor
          (umask 077; echo http://127.0.0.1:8/SECRET > /etc/dmiod/webhook)
          systemctl restart dmiod-monitor
          until grep -s 'degraded data' /var/lib/dmiod-monitor/ran; do sleep 0.2; done
          until journalctl -u dmiod-monitor | grep 'webhook at http://127.0.0.1:8: ECONNREFUSED'; do sleep 0.2; done
          journalctl -u dmiod-monitor > /root/journal; fails grep SECRET /root/journal
          jq -e '.names | index("data")' /var/lib/dmiod-monitor/devices`,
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
