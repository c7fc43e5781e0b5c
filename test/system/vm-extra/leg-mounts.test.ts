// Tests dmiod-legs.service in its sandbox, in a user-mode-linux guest.
import { Guest } from '../vm/support/guest.ts';

let guest: Guest;
afterEach(() => guest.destroy());

it('orders the daemon after the filesystem of a leg that only another user can enter', async () => {
  guest = new Guest('leg-mounts');
  const { code } = await guest.boot(
    `if [ ! -e /host/rebooted ]; then
      mkfs.ext4 -q /dev/ubdb; mkdir -p /home/legs
      echo '/dev/ubdb /home/legs ext4 defaults 0 0' >> /etc/fstab
      mount /home/legs
      install -d -m 700 -o nobody /home/legs/private
      dmio create data --linear /home/legs/private/data.img --size 16M
      dmio attach data --persistent
      touch /host/rebooted
      systemctl --no-block reboot
      sleep infinity
    fi
    while [ $(systemctl show --value -p SubState dmiod-legs) = running ]; do sleep 1; done
    journalctl -u dmiod-legs
    [ $(systemctl show --value -p NoNewPrivileges dmiod-legs) = yes ]
    systemctl show -p After dmiod-leg-mounts | grep -w home-legs.mount
    systemctl is-active dmiod-leg-mounts`,
    { orderly: true },
  );
  expect(code).toBe(0);
});
