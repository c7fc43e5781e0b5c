// Tests `/usr/lib/dmiod/setup witness` on three simulated machines, with real ssh, etcd and daemons. The suites
// `qemu` and `move` run the script as the documentation does, and check that the witness then decides a failover.
import { needs } from '../../support/capabilities.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';
import { DaemonHost } from '../../system/cluster/daemon-host.ts';
import { NetworkSwitch } from '../../system/cluster/host.ts';
import { setUpPeers } from '../../system/qemu/documented.ts';

needs('mount namespaces', 'network namespaces', 'PID namespaces', 'FUSE', 'setuid');

const SETUP = '/usr/lib/dmiod/setup';
const COMMAND = `${SETUP} witness 192.0.2.3 node-b`;
let network: NetworkSwitch;
let a: DaemonHost;
let b: DaemonHost;
let witness: DaemonHost;

/** Returns the hashes of the files that match `pattern` among those that the script may write, for each machine. */
function hashFiles(pattern = '*'): Promise<string[]> {
  const find = `find /etc/dmiod /etc/etcd /etc/default -type f -name '${pattern}'`;
  return Promise.all([a, b, witness].map((host) => host.sh(`${find} -exec sha1sum {} + | sort`)));
}

async function expectRefusal(command: string, code: number, reason: string): Promise<void> {
  const before = await hashFiles();
  const result = await a.run(command);
  expect(result.stderr).toContain(reason);
  expect(result.code).toBe(code);
  expect(await hashFiles()).toEqual(before);
}

async function expectWitnessAt(address: string): Promise<void> {
  for (const host of [a, b]) {
    expect(await host.sh('grep "^witness =" /etc/dmiod/dmiod.toml')).toBe(
      `witness = ["https://${address}:2379"]\n`,
    );
    // This command warns on stderr if etcd does not answer, and fails if a certificate is wrong.
    expect(await host.run('dmiod --check-config')).toMatchObject({ code: 0, stderr: '' });
  }
}

beforeAll(async () => {
  network = await NetworkSwitch.start();
  const dir = createTempDir();
  [a, b] = [new DaemonHost(dir, 'node-a', network), new DaemonHost(dir, 'node-b', network)];
  witness = new DaemonHost(dir, 'witness', network);
  await Promise.all([setUpPeers([a, b]), witness.powerOn()]);
});

afterAll(async () => {
  await Promise.all([a.powerOff(), b.powerOff(), witness.powerOff()]);
  network.close();
});

describe('changes no machine', () => {
  it.each([
    ['no other host', 'witness 192.0.2.3', 2, 'usage:'],
    ['a URL', 'witness https://192.0.2.3 node-b', 1, 'neither an IPv4 address nor a DNS name'],
    ['a malformed address', 'witness 192.0.2 node-b', 1, 'cannot create a certificate'],
    ['swapped arguments', 'witness node-b 192.0.2.3', 1, 'has no [peers] section'],
    [
      'a machine that ssh cannot reach',
      'witness 198.51.100.1 node-b',
      1,
      'on 198.51.100.1 has failed',
    ],
  ])('given %s', (_, args, code, reason) => expectRefusal(`${SETUP} ${args}`, code, reason));

  it.each([
    ['node-b', '/etc/dmiod/hosts.key', 'already holds a different key'],
    ['witness', '/etc/etcd/witness.key', 'already holds a different key'],
    ['witness', '/etc/default/etcd', 'already configures etcd'],
  ])('if %s has another %s', async (name, file, reason) => {
    const host = name === b.name ? b : witness;
    await host.sh(`echo OTHER=1 > ${file}`);
    await expectRefusal(COMMAND, 1, `on ${name}: ${file} ${reason}`);
    await host.sh(`rm ${file}`);
  });
});

it('sets up a witness with private keys, and keeps them when repeated with the same address or another one', async () => {
  await a.sh(COMMAND);
  await expectWitnessAt('192.0.2.3');
  for (const host of [a, b, witness])
    expect(await host.sh("find /etc/dmiod /etc/etcd -name '*.key' -perm /077")).toBe('');
  const url = 'https://192.0.2.3:2379/version';
  const anonymous = `NODE_EXTRA_CA_CERTS=/etc/dmiod/witness.crt ${process.execPath} -e "fetch('${url}')"`;
  expect((await a.run(anonymous)).stderr).toMatch(/alert (bad certificate|certificate required)/);

  const files = await hashFiles();
  await b.sh(COMMAND.replace('node-b', 'node-a'));
  expect(await hashFiles()).toEqual(files);

  const keys = await hashFiles('*.key');
  await a.sh(COMMAND.replace('192.0.2.3', 'witness'));
  await expectWitnessAt('witness');
  expect(await hashFiles('*.key')).toEqual(keys);
});
