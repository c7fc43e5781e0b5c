// Tests the rules of the witness that the simulator cannot break by an injected bug.
import type { Mirror } from '../../../core/failover/protocol.ts';
import {
  VolumeWitness,
  type StoredKey,
  type WitnessMember,
} from '../../../core/failover/witness.ts';

const toLeg = (host: string): string => `peer://${host}/data.leg`;

/** An etcd that answers at once, and the hosts that use it. */
class Cluster {
  key: StoredKey = { value: null, version: 0, createRevision: 0, writeCount: 0 };
  runs = ['first'];
  formerRuns: string[] = [];
  readonly mirrors = new Map<string, Mirror>();
  readonly confirmed: string[] = [];
  onConsent = (): void => undefined;

  /** Gives a host a mirror with these in-sync legs, which waits for the legs of the hosts in `lost`. */
  setMirror(host: string, epoch: number, inSync: string, lost = ''): void {
    const legs = Array.from(inSync, (one) => ({ leg: toLeg(one), state: 'in-sync' as const }));
    const legStatesToken = `${inSync}/${lost}`;
    this.mirrors.set(host, { epoch, legs, waitsFor: Array.from(lost, toLeg), legStatesToken });
  }

  connect(node: string): VolumeWitness {
    const createMember = (run: string): WitnessMember => ({
      run,
      formerRuns: this.formerRuns,
      read: () => Promise.resolve(this.key),
      swap: (_key, version, value) => {
        const writeCount = this.key.writeCount + 1;
        this.key = { value, version: version + 1, createRevision: 1, writeCount };
        return Promise.resolve(version + 1);
      },
      verifyRun: () => Promise.resolve(),
    });
    return new VolumeWitness('uuid', {
      node,
      nowMs: () => 0,
      listMembers: () => this.runs.map(createMember),
      getRun: () => 'run',
      askConsent: () => {
        this.onConsent();
        return Promise.resolve({ run: 'run', serial: 0 });
      },
      readMirror: () => Promise.resolve(this.mirrors.get(node)),
      startMirror: () => Promise.resolve(),
      confirmFenced: () => Promise.resolve(void this.confirmed.push(node)),
    });
  }
}

const SERVER = { host: 'a', epoch: 1 };

async function createAgreed(inSync: string, runs = ['first']) {
  const cluster = new Cluster();
  const [a, b] = [cluster.connect('a'), cluster.connect('b')];
  cluster.runs = runs;
  cluster.setMirror('a', 1, inSync);
  await a.agree();
  return { cluster, a, b };
}

it('writes nothing while the record is current', async () => {
  const { cluster, a } = await createAgreed('ab');
  const { key } = cluster;
  await a.agree();
  expect(cluster.key).toBe(key);
});

it('gives no vote to a record that is older than one that the host has seen', async () => {
  const { cluster, a, b } = await createAgreed('ab');
  const { key } = cluster;
  cluster.setMirror('a', 1, 'a', 'b');
  await a.continueWithoutLegs();
  await b.peek();
  cluster.key = key;
  await expect(b.takeOver(SERVER)).rejects.toThrow('may be an old copy');
});

it('keeps its vote while one member has not restarted', async () => {
  const { cluster, b } = await createAgreed('ab', ['first', 'second']);
  cluster.runs = ['restarted', 'second'];
  await b.takeOver(SERVER);
  expect(await b.peek()).toMatchObject({ primary: 'b', epoch: 2 });
});

it('keeps its vote when a step of the clock renames a member', async () => {
  const { cluster, b } = await createAgreed('ab');
  Object.assign(cluster, { runs: ['stepped'], formerRuns: ['first'] });
  await b.takeOver(SERVER);
  expect(await b.peek()).toMatchObject({ primary: 'b', epoch: 2 });
});

it('records the new name of a member, which is the only one that a restarted host knows', async () => {
  const { cluster, a } = await createAgreed('ab');
  Object.assign(cluster, { runs: ['stepped'], formerRuns: ['first'] });
  await a.agree();
  expect(await a.peek()).toMatchObject({ witnessRuns: ['stepped'] });
});

it('gives no vote to a host that dmio failover has dropped while it was asked for its consent', async () => {
  const { cluster, a, b } = await createAgreed('ab');
  cluster.runs = ['restarted'];
  cluster.onConsent = () => cluster.setMirror('a', 1, 'a');
  await a.agree();
  await expect(b.takeOver(SERVER)).rejects.toThrow('cannot confirm');
});

it('continues after a move that it has not learned of', async () => {
  const { cluster, a, b } = await createAgreed('ab');
  cluster.setMirror('b', 2, 'b', 'a');
  await b.continueWithoutLegs();
  expect(cluster.confirmed).toEqual(['b']);
  await expect(a.takeOver({ host: 'b', epoch: 2 })).rejects.toThrow('cannot confirm');
});

it('does not let a host that has taken over rely on the leg of a third host', async () => {
  const { cluster, b } = await createAgreed('abc');
  await b.takeOver(SERVER);
  cluster.setMirror('b', 2, 'c', 'ab');
  await expect(b.continueWithoutLegs()).rejects.toThrow('cannot confirm');
});

it('lets a server continue without its own leg', async () => {
  const { cluster, a } = await createAgreed('ab');
  cluster.setMirror('a', 1, 'b', 'a');
  await a.continueWithoutLegs();
  expect(cluster.confirmed).toEqual(['a']);
});

it('lets only one of two forwarders take over', async () => {
  const { cluster, b } = await createAgreed('abc');
  await b.takeOver(SERVER);
  await expect(cluster.connect('c').takeOver(SERVER)).rejects.toThrow('given the volume to b');
});

it('gives no vote to a record that the server has withdrawn', async () => {
  const { a, b } = await createAgreed('ab');
  await a.withdraw();
  await expect(b.takeOver(SERVER)).rejects.toThrow('dmiod on a was stopped');
});

it('replaces a damaged record, but not that of a newer version', async () => {
  const { cluster, a } = await createAgreed('ab');
  cluster.key = { ...cluster.key, value: '{' };
  await a.agree();
  expect(await a.peek()).toMatchObject({ primary: 'a' });
  cluster.key = { ...cluster.key, value: '{"format":2}' };
  await expect(a.agree()).rejects.toThrow('has format 2. Upgrade');
});
