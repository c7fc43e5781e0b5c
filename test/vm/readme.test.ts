// Runs the commands of README.md and of two sections of docs/recipes.md in a user-mode-linux guest
// with the package installed, and compares the output with the transcripts in README.md. Also tests
// mail alerts, with a fake sendmail, and the monthly scrub service. The README's commands create
// the mirror `data` of /srv/a.img and /srv/c.img, which the rest of the script uses.
import { readFileSync } from 'node:fs';
import { join } from 'node:path';

import {
  diffOutput,
  splitOutputs,
  commandsToScript,
  sectionToScript,
  parseDocCommands,
} from '../support/repository/console-blocks.ts';
import { ROOT } from '../support/root.ts';
import { Guest } from './support/guest.ts';

const readDoc = (path: string): string => readFileSync(join(ROOT, path), 'utf8');
const README = readDoc('README.md');
const commands = parseDocCommands('README.md', README);
/** The walkthrough's shell commands that set up mail alerts. */
const alertScript = sectionToScript(README, 'Five-minute walkthrough');
const RECIPES = readDoc('docs/recipes.md');
/** The recipe involves two machines, and the guest acts as both. */
const remoteLegScript = sectionToScript(RECIPES, 'Add a leg on another machine')
  .replace('192.0.2.10', '127.0.0.1')
  .replace('//backup/', '//127.0.0.1/')
  .replaceAll('/dev/sdb', '/dev/ubdb');
const tlsScript = sectionToScript(RECIPES, 'Set up TLS for one client').replace(
  'HOST',
  '127.0.0.1',
);

let guest: Guest;
afterEach(() => guest.destroy());

it('matches the README transcripts, sends mail for a failed leg, scrubs, and runs the remote-leg and TLS recipes', async () => {
  guest = new Guest('readme', { legBytes: 384 * 2 ** 20 });
  const { code } = await guest.boot(`
    systemctl start dmiod
    { ${commandsToScript(commands)} } > /host/printed 2>&1
    printf '#!/bin/sh\\ncat >> /run/mail\\n' > /usr/sbin/sendmail; chmod +x /usr/sbin/sendmail
    ${alertScript}
    dmio leg fail data /srv/a.img
    until grep ': .*data is DEGRADED: /srv/c.img is the only in-sync leg' /run/mail; do sleep 0.2; done
    dmio leg re-add data /srv/a.img
    dmio wait data --in-sync
    systemctl is-active dmiod-scrub.timer
    systemctl start dmiod-scrub
    journalctl -u dmiod-scrub -o cat --no-pager | grep 'scrub done, no mismatches'
    umount /mnt
    cd /etc/dmiod
    cp dmiod.toml before
    ${remoteLegScript}
    dmio wait data --in-sync
    blockdev --getsize64 /dev/nbd0 > /root/size; legs_equal /srv/c.img /dev/ubdb
    dmio leg remove data nbd://127.0.0.1/spare
    cp before dmiod.toml
    ${tlsScript}
    cmp copy.img /dev/nbd0
    dmio detach data`);
  const outputs = splitOutputs(readFileSync(join(guest.shareDir, 'printed'), 'utf8'));
  expect(commands.flatMap((command, i) => diffOutput(command, outputs[i] ?? []) ?? [])).toEqual([]);
  expect(commands).toHaveLength(outputs.length);
  expect(code).toBe(0);
});
