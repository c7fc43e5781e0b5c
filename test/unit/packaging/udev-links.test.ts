// Tests the filter with which the udev rules take the links of a mirror's content away from its legs.
import { runSync } from '../../support/process/run.ts';
import { ROOT } from '../../support/root.ts';

it('keeps only the links that name the partition itself, among those that systemd 257 creates', () => {
  const path = 'disk/by-path/pci-0000:00:17.0-ata-1-part';
  const device = ['disk/by-partuuid/2847-02', `${path}/by-partuuid/2847-02`, `${path}2`];
  const content = ['disk', path].flatMap((dir) => [`${dir}/by-uuid/6a52`, `${dir}/by-label/data`]);
  const args = ['--filter-links', ...content, ...device];
  expect(runSync(ROOT, 'systemd/udev/dmiod-probe', ...args).stdout.trim()).toBe(device.join(' '));
});
