import { mkdirSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { checkFstab } from '../../../cli/local/tools/fstab-check.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

it('warns about the entries that find a mirror by a tag, and about no others', () => {
  const root = createTempDir();
  for (const dir of ['etc', 'dev/disk/by-uuid', 'dev/disk/by-label'])
    mkdirSync(join(root, dir), { recursive: true });
  const links = { 'by-uuid/aa': 'sda1', 'by-uuid/bb': 'nbd100', 'by-label/home': 'nbd101p2' };
  for (const [link, node] of Object.entries(links)) {
    writeFileSync(join(root, 'dev', node), '');
    symlinkSync(`../../${node}`, join(root, 'dev/disk', link));
  }
  const sources = ['UUID=aa', 'UUID=bb', '#UUID=bb', 'LABEL="home"', 'UUID=cc', '/dev/dmiod/data'];
  writeFileSync(join(root, 'etc/fstab'), sources.map((s) => `${s} /mnt ext4 defaults\n`).join(''));
  const devices = [
    { name: 'data', attached: ['/dev/nbd100'] },
    { name: 'disk', attached: ['/dev/nbd101'] },
  ];
  expect(checkFstab(devices, root).map(({ remedy }) => remedy)).toEqual([
    'in /etc/fstab, replace UUID=bb with /dev/dmiod/data',
    'in /etc/fstab, replace LABEL=home with /dev/dmiod/disk-part2',
  ]);
});
