// Tests that `dmio` answers bad input with a one-line error and the right exit code, and neither
// creates nor modifies a file. These tests check the wording of the messages. A leg is a file,
// device or NBD export that stores a device's data.
import {
  existsSync,
  mkdirSync,
  readFileSync,
  readdirSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';
import { createHash } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:net';
import type { AddressInfo } from 'node:net';

import { runSync } from '../support/process/run.ts';
import {
  MIB,
  path,
  start,
  dmio,
  ok,
  expectRefused,
  createSparseFile,
} from '../support/daemon/in-process.ts';

beforeEach(() => {
  createSparseFile('a.img', MIB);
  createSparseFile('b.img', MIB);
});

/** Creates the unsuitable legs that the commands in `BAD_INPUTS` refer to. */
function makeBadLegs(): void {
  createSparseFile('small.img', MIB / 2);
  createSparseFile('odd.img', 1000);
  createSparseFile('empty.img', 0);
  createSparseFile('fs.img', 4 * MIB);
  runSync(path('.'), 'mke2fs', '-q', '-F', 'fs.img');
  mkdirSync('dir');
  symlinkSync('a.img', 'link.img');
  runSync(path('.'), 'mkfifo', 'fifo');
}

/**
 * Returns one sorted entry for each path below the test's directory: the name and the SHA-256 hash
 * of the content. Anything other than a regular file counts as empty. The daemon's event history,
 * state/events, is left out because the daemon may append to it at any time.
 */
function hashFiles(): readonly string[] {
  const names = readdirSync('.', { recursive: true, encoding: 'utf8' }).sort();
  const files = names.filter((name) => name !== 'state/events');
  return files.map((name) => {
    const bytes = statSync(name).isFile() ? readFileSync(name) : '';
    return `${name} ${createHash('sha256').update(bytes).digest('hex')}`;
  });
}

/** The start of the error for fs.img, on which `makeBadLegs` creates an ext2 filesystem. */
const FILESYSTEM_MESSAGE = 'leg F/fs.img contains a filesystem (ext2)';
/** The error if fs.img is the first leg, which a new mirror (RAID 1) copies to its other legs. */
const FIRST_LEG_MESSAGE = `${FILESYSTEM_MESSAGE}; to keep that data, use --from F/fs.img`;

/**
 * Expected transcripts. Each "$" line is a `dmio` command, and the next line is its exit code and
 * error message. `F/` stands for the test's directory.
 */
const BAD_INPUTS = {
  create: `
$ create x --mirror a.img no.img
4 leg F/no.img does not exist; to create it, use --size SIZE
$ create x --mirror a.img no/b.img --size 1M
4 leg F/no/b.img cannot be created: F/no does not exist
$ create x --mirror a.img new.img small.img --size 1M
1 leg F/small.img (524288 bytes) is too small for a device of 1048576 bytes
$ create x --mirror a.img ./a.img
1 leg F/a.img is specified twice
$ create x --mirror new.img new.img --size 1M
1 leg F/new.img is specified twice
$ create x --mirror a.img link.img
1 leg F/a.img and F/link.img are the same file
$ create x --mirror a.img dir
1 leg F/dir is a directory, not a file or block device
$ create x --mirror a.img fifo
1 leg F/fifo is a FIFO, not a file or block device
$ create x --mirror a.img odd.img
1 leg F/odd.img has a size of 1000 bytes, which is not a multiple of 512
$ create x --mirror a.img empty.img
1 leg F/empty.img is empty
$ create x --mirror a.img fs.img
5 ${FILESYSTEM_MESSAGE}; to keep that data, use --from F/fs.img. To erase all legs, use --force
$ create x --mirror fs.img a.img
5 ${FIRST_LEG_MESSAGE}. To erase all legs, use --force
$ create x --mirror --size 1M a.img
2 option '--mirror <LEG...>' argument '--size' is invalid. Expected a leg. For a file whose name starts with "-", write ./--size
$ create x --mirror a.img ''
2 invalid leg "": a path must not be empty or contain NUL or line breaks
$ create x --mirror a.img b.img --size 1000
2 the size must be a positive multiple of 512 bytes, got 1000
$ create x --mirror a.img b.img --region-size 3K
2 the region size must be a power of two from 1 KiB to 1 TiB, got 3072
$ create x --mirror a.img b.img --region-size 2M
2 region size 2097152 exceeds the size of the device (1048576 bytes)
$ create x --mirror a.img b.img --read-policy prefer=2
2 read-policy: the leg number must be one of 0, 1
$ create x/y --mirror a.img b.img
2 device name "x/y": a name must not contain "/"
$ create x
2 specify either --mirror LEG LEG... or --linear LEG or --forward HOST or --on HOST...
$ create x --linear a.img --size 2M
1 leg F/a.img (1048576 bytes) is too small for a device of 2097152 bytes
$ create x --linear dm:low
2 invalid leg dm:low: for another device of this daemon, use the URI that dmio ls shows, such as nbd+unix:///low?socket=PATH. For a file with this name, use ./dm:low
$ create x --linear no.img
4 leg F/no.img does not exist; to create it, use --size SIZE
`,
  serve: `
$ serve --socket s.sock --mirror a.img no.img
4 leg F/no.img does not exist; to create it, use --create --size SIZE
$ serve --socket s.sock --mirror a.img new.img --create --size 2M
1 leg F/a.img (1048576 bytes) is too small for a device of 2097152 bytes
$ serve --socket s.sock --linear a.img --mirror a.img b.img
2 specify either --mirror LEG LEG... or --linear LEG
$ serve --socket s.sock --mirror a.img b.img
1 there is no mirror on F/a.img, F/b.img: no dmiod superblock was found. To create an empty mirror, add --create. To mirror the data of one leg, add --create --from LEG
$ serve --socket s.sock --mirror a.img b.img --force
2 --from, --assume-clean and --force require --create
$ serve --socket s.sock --linear no.img --size 1M
4 leg F/no.img does not exist; to create it, use --create --size SIZE
$ serve --socket s.sock --linear a.img --create --assume-clean
2 --assume-clean requires --mirror
$ serve --socket s.sock --linear a.img --port 1
2 specify either --socket PATH or --port PORT
$ serve --socket s.sock --linear a.img --bind ::1
2 --bind requires --port
`,
  'other commands': `
$ nosuch
2 unknown command 'nosuch'. To list the commands, run: dmio --help
$ ls --nosuch
2 unknown option '--nosuch'. Example: dmio ls
$ remove
2 missing required argument 'NAME'. Example: dmio remove data
$ wait x
2 specify exactly one of --started, --in-sync and --event N
$ leg fail x
2 missing required argument 'LEG'. Example: dmio leg fail data /srv/b.img
`,
};

it.each(Object.entries(BAD_INPUTS))(
  '%s: refuses every bad input with a one-line error, and changes nothing',
  async (command, text) => {
    makeBadLegs();
    // `dmio serve` runs its own daemon, so the fixture must not start one.
    if (command !== 'serve') await start();
    const before = hashFiles();
    let transcript = '\n';
    for (const [, commandLine = ''] of text.matchAll(/^\$ (.*)$/gm)) {
      const { code, stdout, stderr } = await dmio(commandLine);
      transcript += `$ ${commandLine}\n${code} ${stdout}${stderr.replace('dmio: ', '')}`;
    }
    // Compare the whole transcript, so that one diff shows every command whose message has changed.
    expect(transcript).toBe(text.replaceAll('F/', path('/')));
    expect(hashFiles()).toEqual(before);
    if (command === 'serve') await start();
    expect(await ok('ls')).toBe('no devices\n');
    // The refused commands must not have left a leg locked.
    await ok('create x --mirror a.img b.img');
  },
);

it('refuses a device name or a leg that is already in use', async () => {
  await start();
  await ok('create x --linear a.img');
  const before = hashFiles();
  await expectRefused(5, 'device x already exists', 'create x --linear b.img');
  const expected = `leg ${path('a.img')} is already in use by this daemon`;
  await expectRefused(5, expected, 'create y --mirror new.img a.img --size 1M');
  expect(hashFiles()).toEqual(before);
});

describe('dmio serve', () => {
  it('refuses a port that is in use, and deletes the leg files that it created', async () => {
    const server = createServer().listen(0, '127.0.0.1');
    await once(server, 'listening');
    const { port } = server.address() as AddressInfo;
    const before = hashFiles();
    const legs = '--mirror new1.img new2.img --create --size 1M';
    await expectRefused(1, new RegExp(`${port}.* in use`), `serve --port ${port} ${legs}`);
    expect(hashFiles()).toEqual(before);
    server.close();
  });
});

it('exits with code 3 if no daemon is running', async () => {
  const message = `cannot reach dmiod at ${path('control.sock')}: the socket does not exist. If the daemon is running, check the path or restart it. To start the daemon, run: systemctl start dmiod`;
  await expectRefused(3, message, 'ls');
});

it('dmio examine reports an unreachable or unresponsive leg in one line', async () => {
  const missingUri = `nbd+unix:///x?socket=${path('gone.sock')}`;
  await expectRefused(
    4,
    'gone.sock cannot be used: the socket does not exist',
    'examine',
    missingUri,
  );
  await expectRefused(2, 'such as nbd+unix:///low?socket=PATH', 'examine dm:low');
  const silentServer = createServer();
  await new Promise<void>((ready) => silentServer.listen(path('mute.sock'), ready));
  const uri = `nbd+unix:///x?socket=${path('mute.sock')}&timeout=1`;
  await expectRefused(4, 'no NBD greeting from the server within 1000 ms', 'examine', uri);
  silentServer.close();
});

// test/unit/nbd/uri.test.ts covers the individual syntax errors of a URI.
describe('a leg that is or resembles an NBD address', () => {
  it.each([
    ['nbds://127.0.0.1:1/x?tls-certificates=/nowhere', 1, '/nowhere/ca-cert.pem: no such file'],
    ['nbd://host/x?depth=3', 2, 'unknown parameter "depth"'],
    ['nbd+unix:///x?socket=/nowhere/at/all', 4, 'the socket does not exist'],
    ['nbd://127.0.0.1:1/x', 4, 'connection refused'],
    ['nbd:localhost:10809', 2, 'for an NBD server, use nbd://HOST:PORT/NAME or nbd+unix:///NAME'],
    ['backup:10809', 2, 'for an NBD server, use nbd://HOST:PORT/NAME or nbd+unix:///NAME'],
  ])('refuses %s with a one-line error', async (leg, code, message) => {
    await start();
    await expectRefused(code, message, `create data --mirror new.img ${leg} --size 1M`);
    expect(await ok('ls')).toBe('no devices\n');
  });

  it('is not treated as a file name by any command unless it starts with "./"', async () => {
    const leg = 'nbd:localhost:10809';
    writeFileSync(leg, '');
    await start();
    await ok(`create data --mirror new.img ./${leg} --size 1M`);
    rmSync(leg);
    for (const args of [
      [`create x --size 1M --linear ${leg}`],
      [`serve --linear ${leg} --create --size 1M --socket s.sock`],
      [`leg add data ${leg} --create`],
    ]) {
      const { code, stderr } = await dmio(...args);
      expect(code).not.toBe(0);
      expect(stderr).toMatch(/^dmio: invalid leg nbd:localhost:10809: .* use \.\/nbd:.*\n$/);
    }
    expect(existsSync(leg)).toBe(false);
  });
});
