// Tests which copies of a mount survive its unmount. test/system/vm/attach.test.ts uses real namespaces.
import { listRemainingMounts } from '../../../daemon/host/os/mount-holders.ts';
import { parseMounts } from '../../../daemon/host/os/mounts.ts';

const root = (id: number, tags: string): string => `${id} 0 8:1 / / rw ${tags} - ext4 /dev/sda1 rw`;
const data = (id: number, parentId: number, path = '/srv'): string =>
  `${id} ${parentId} 43:0 / ${path} rw - ext4 /dev/nbd0 rw`;
const tmpfs = (id: number, parentId: number, path: string): string =>
  `${id} ${parentId} 0:9 / ${path} rw - tmpfs none rw`;
const HOST = [root(1, 'shared:1'), data(2, 1)];
const SERVICE = [root(10, 'shared:5 master:1'), data(11, 10)];

it.each<[string, string[][], string[]]>([
  ['no copy in a sandboxed service', [HOST, SERVICE], []],
  ['no copy in a peer namespace', [HOST, [root(10, 'shared:1'), data(11, 10)]], []],
  ['no copy in a nested sandbox', [HOST, SERVICE, [root(20, 'master:5'), data(21, 20)]], []],
  ['no copy that is only covered', [HOST, [...SERVICE, tmpfs(12, 11, '/srv')]], []],
  ['no copy of which a chroot sees no parent', [HOST, SERVICE, [data(11, 10, '/')]], []],
  ['a copy in a private namespace', [HOST, [root(10, ''), data(11, 10)]], ['11']],
  ['a bind mount elsewhere', [HOST, [...SERVICE, data(12, 10, '/volume')]], ['12']],
  ['a copy with its own submount', [HOST, [...SERVICE, tmpfs(12, 11, '/srv/tmp')]], ['11']],
  ['a copy that the host no longer has', [[root(1, 'shared:1')], SERVICE], ['11']],
  ['the original of a slave', [[root(10, 'master:1'), data(11, 10)], HOST], ['2']],
])('finds %s', (_, namespaces, expected) => {
  const tables = namespaces.map((lines) => parseMounts(lines.join('\n')));
  const remaining = listRemainingMounts(tables[0] ?? [], tables, ({ device }) => device === '43:0');
  expect([...remaining]).toEqual(expected);
});
