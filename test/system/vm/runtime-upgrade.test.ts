// Tests that dpkg can replace Node.js, which contains OpenSSL, under a mounted mirror, in a user-mode-linux guest.
import { Guest } from './support/guest.ts';
import { LOAD_SCRIPT } from './support/load.ts';

let guest: Guest;
afterEach(() => guest.destroy());

/** Makes the daemon start its threads for a device and for a TLS handshake, and the programs for an attachment. */
const USE_DAEMON = `
  dmio create new --mirror /srv/a.img /srv/b.img --size 8M
  nbdcopy 'nbds://carol@127.0.0.1/new?tls-psk-file=/etc/dmiod/keys' /run/copy
  cmp /run/copy "$(dmio attach new)"
  dmio detach new
  systemctl reload dmiod
  dmio scrub new --dry-run
  dmio remove new --delete-legs`;

it('keeps serving a busy filesystem while Node.js is replaced, and restarts with the new one', async () => {
  guest = new Guest('runtime-upgrade');
  const { code, console } = await guest.boot(`${LOAD_SCRIPT}
    (umask 077; echo "carol:$(openssl rand -hex 32)" > /etc/dmiod/keys)
    printf '%s\\n' 'listen = ["tcp:127.0.0.1:10809"]' '[tls]' 'mode = "required"' 'psk-file = "/etc/dmiod/keys"' \\
      'plain-unix = true' > /etc/dmiod/dmiod.toml
    systemctl restart dmiod
    dmio create data --mirror /dev/ubdb /dev/ubdc --assume-clean
    attach --persistent
    mkfs.ext4 -q /dev/nbd0; mount /dev/nbd0 /mnt
    load /mnt/load & fio=$!
    wait_for_writes
    daemon=/proc/$(systemctl show -P MainPID dmiod)
    dpkg -i /var/cache/runtime/nodejs.deb
    grep -m 1 '/bin/node.* (deleted)' $daemon/maps
    ${USE_DAEMON}
    # Code that the old daemon loaded only now could be of an incompatible version.
    fails grep -E '/(bin/node|libssl[.so0-9]*)$' $daemon/maps
    wait_for_writes
    # needrestart restarts each service that has a process with replaced files. A restart of these would unmount.
    for unit in dmiod-detach dmiod-attach@data; do [ $(systemctl show -P MainPID $unit) = 0 ]; done
    systemctl restart dmiod
    [ /proc/$(systemctl show -P MainPID dmiod)/exe -ef /usr/bin/node ]
    wait_for_writes
    touch /run/stop; wait $fio
    in_sync
    umount /mnt; e2fsck -fn /dev/nbd0
    dmio detach data
    legs_equal
    dmesg > /run/dmesg; fails grep -i 'i/o error' /run/dmesg`);
  expect(console).not.toMatch(/FAILED|EXT4-fs error/);
  expect(code).toBe(0);
});
