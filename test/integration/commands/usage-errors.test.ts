// Tests the mistakes that a newcomer is likely to make after reading only README.md and `dmio
// --help`, or out of habit from mdadm, zpool and LVM. Each command must either do what the user
// meant, or print one line that says what to type instead.
import { chmodSync, mkdirSync } from 'node:fs';

import { needs, withEnforcedFileModes } from '../../support/capabilities.ts';
import {
  MIB,
  createSparseFile,
  dmio,
  ok,
  path,
  start,
  stop,
} from '../../support/daemon/in-process.ts';

/**
 * A command line, text that its output must contain, and an optional setup step. The output is
 * stdout if the command succeeds, and otherwise stderr, which must be a single line. The setup step
 * is a `dmio` command or "no daemon" (stops the daemon).
 *
 * In every test, "data" is a RAID 1 mirror whose legs (copies) are a.img and b.img, c.img is a file
 * of the same size, "disks" is a directory, and new.img does not exist.
 */
type UsageError = [commandLine: string, hint: string, setup?: string];

/** The refused commands by topic. They change nothing, so those of one topic share a daemon. */
const REFUSED: Readonly<Record<string, readonly UsageError[]>> = {
  'creating a mirror': [
    ['create --mirror c.img new.img --size 4M', 'dmio create data --mirror'],
    ['create --mirror c.img new.img vm --size 4M', 'dmio create data --mirror'],
    ['create vm c.img new.img --size 4M', 'dmio create vm --mirror c.img new.img --size 4M'],
    ['create vm', '--mirror'],
    ['create vm --mirror c.img new.img', '--size'],
    ['create vm --mirror new1.img new2.img --size 4MB', '4M'],
    ['create vm --mirror new1.img new2.img --size 4 M', '--size 4M'],
    ['create vm --mirror new1.img new2.img --size', '--size 1G'],
    [`create vm --mirror ${'c.img '.repeat(65)}`, 'a mirror needs 1 to 64 legs'],
    ['create vm --mirror c.img disks', 'not a file or block device'],
    ['create vm --mirror c.img a.img', 'data'],
    ['create data --mirror c.img new.img --size 4M', 'dmio remove data'],
    ['create vm --mirror c.img backup:/srv/b.img --size 4M', 'nbd://'],
    ['create vm --raid1 c.img new.img --size 4M', '--mirror'],
    ['create vm mirror c.img new.img --size 4M', 'dmio create vm --mirror c.img new.img --size 4M'],
    ['create /dev/vm --mirror c.img new.img --size 4M', 'must not contain "/"'],
    ['--create vm --mirror c.img new.img --size 4M', 'dmio create vm'],
    ['assemble data', 'dmio status data'],
  ],
  'inspecting a mirror': [
    ['list', 'ls'],
    ['show data', 'dmio status data'],
    ['--detail data', 'dmio status data'],
    ['data status', 'dmio status data'],
    ['status dta', 'data'],
    ['status a.img', 'a leg of device data'],
    ['statsu', 'status'],
    ['ls data', 'dmio status data'],
    ['examine data', 'dmio status data'],
    ['verify data', 'dmio scrub data'],
    ['events -f vm', 'devices: data'],
  ],
  'managing legs': [
    ['fail data b.img', 'dmio leg fail data b.img'],
    ['add data c.img', 'dmio leg add data c.img'],
    ['add data c;d.img', "dmio leg add data 'c;d.img'"],
    ['replace data b.img new.img', 'dmio leg replace data b.img new.img'],
    ['leg data fail b.img', 'dmio leg fail data b.img'],
    ['leg fail b.img data', 'dmio leg fail data b.img'],
    ['leg fail b.img', 'dmio leg fail data'],
    ['leg fail data new.img', 'b.img'],
    ['leg fail data 2', 'b.img'],
    ['leg add data new.img', '--create'],
    ['leg add data disks', 'not a file or block device'],
    ['leg replace data new.img', 'dmio leg replace data'],
    ['leg replace data new.img b.img', 'a.img'],
    ['leg delete data b.img', 'dmio leg remove data b.img'],
  ],
  'growing a mirror': [
    ['resize data --snapshot-space x%', 'Expected a percentage'],
    ['grow data', 'dmio resize data'],
  ],
  'mounting and checking a mirror': [
    ['mount data /mnt', 'dmio attach data'],
    ['attach data /mnt', 'mount /dev/dmiod/data /mnt'],
    ['detach data', 'not attached'],
    ['check data', 'dmio scrub data'],
  ],
  'removing a mirror': [
    ['rm data', 'dmio remove data'],
    ['destroy data', 'dmio remove data'],
    ['remove data b.img', 'dmio leg remove data b.img'],
  ],
  'using synonyms': [
    ['new vm --mirror c.img new.img', 'dmio create vm --mirror c.img new.img'],
    ['add vm --mirror c.img new.img', 'dmio create vm --mirror c.img new.img'],
    ['leg list data', 'dmio status data'],
    ['leg new data c.img', 'dmio leg add data c.img'],
    ['snapshots list', 'dmio snapshot ls'],
    ['snapshot add data@mon', 'dmio snapshot create data@mon'],
    ['snapshot data@mon', 'dmio snapshot create data@mon'],
    ['snapshot destroy data@mon', 'dmio snapshot remove data@mon'],
    ['snapshot umount /mnt', 'dmio snapshot unmount /mnt'],
    ['snapshot restore data@mon', 'dmio snapshot rollback data@mon'],
    ['backup list disks', 'dmio backup ls disks'],
    ['backup new data disks', 'dmio backup create data disks'],
    ['backup rm disks/x.img', 'dmio backup remove disks/x.img'],
    ['backup verify disks', 'dmio verify disks'],
    ['backup data', 'dmio backup create data'],
  ],
  'where a guess could destroy something else': [
    ['destroy data@mon', 'dmio snapshot remove data@mon'],
    ['snapshot rename data@mon data@tue', 'The commands of dmio snapshot are: create'],
    ['leg move data b.img', 'The commands of dmio leg are: add'],
    ['status remove', 'Existing devices: data'],
  ],
};

/** The commands that change something or need a setup step. Each gets its own daemon. */
const WITH_EFFECTS: UsageError[] = [
  ['create vm --mirror c.img,new.img --size 4M', 'vm  4 MiB'],
  ['create vm --mirror new1.img new2.img --size 1.25G', 'vm  1.25 GiB'],
  ['create vm --mirror=c.img --mirror=new.img --size=4M', 'vm  4 MiB'],
  ['leg readd data b.img', 're-add', 'leg fail data b.img'],
  ['leg fail data a.img', 'dmio leg re-add data b.img', 'leg fail data b.img'],
  ['scrub', 'data: scrub done'],
  ['backup list disks', 'dmio backup ls disks', 'no daemon'],
  ['status', 'systemctl start dmiod', 'no daemon'],
];

beforeEach(async () => {
  createSparseFile('c.img', 4 * MIB);
  mkdirSync('disks');
  await start();
  await ok('create data --mirror a.img b.img --size 4M --assume-clean');
});

async function expectHelpful(...[commandLine, hint, setup = '']: UsageError): Promise<void> {
  if (setup === 'no daemon') await stop();
  else if (setup !== '') await ok(setup);
  const { code, stdout, stderr } = await dmio(commandLine);
  const output = (code === 0 ? stdout : stderr).replaceAll(path('/'), '');
  const isHelpful = output.includes(hint) && (code === 0 || output.split('\n').length === 2);
  // The command and its output are included so that a failure shows them.
  expect({ commandLine, isHelpful, output }).toEqual({ commandLine, isHelpful: true, output });
}

it.each(Object.entries(REFUSED))('helps with mistakes: %s', async (_, errors) => {
  for (const error of errors) await expectHelpful(...error);
});

it.each(WITH_EFFECTS)('dmio %s', (...error) => expectHelpful(...error));

describe('without access to the control socket', () => {
  needs('enforced file modes');

  it('dmio status suggests sudo', async () => {
    chmodSync('control.sock', 0);
    const { stderr } = await withEnforcedFileModes(() => dmio('status'));
    expect(stderr).toMatch(/^.*Run dmio with sudo.*\n$/);
  });
});
