// Scenarios in which staging a volume must not go ahead.
import { NODES } from './cluster.ts';
import { withCluster } from './scenario.ts';
import { Writer } from './writer.ts';

it('does not stage a volume on a second node until the first node has released it', () =>
  withCluster(async (cluster) => {
    const first = new Writer(cluster, 'first');
    await first.start();
    const firstNode = first.node;
    const secondNode = NODES.find((node) => node !== firstNode) ?? '';

    await cluster.scheduleOn(secondNode);
    const second = new Writer(cluster, 'second', { sharesWith: 'first' });
    await second.create();
    await cluster.waitUntil('an event names the node that uses the volume', async () =>
      (await cluster.listEvents(second.podName)).some(
        ({ reason, message = '' }) => reason === 'FailedMount' && message.includes(firstNode),
      ),
    );
    await first.waitForWrites();
    expect(first.countEvents('found')).toEqual([1]);

    await second.restartBy(() => first.stop());
    expect(second.node).toBe(secondNode);
    expect(second.findLostWrites()).toEqual([]);
  }));

/**
 * Makes blkid exit with 2, as it does both for an empty device and after a read error. Also
 * records every run of mkfs. /usr/local/sbin comes first on the container's PATH.
 */
const BREAK_BLKID = `
  cd /usr/local/sbin
  printf '#!/bin/sh\\nexit 2\\n' > blkid
  printf '#!/bin/sh\\ntouch /mkfs-has-run\\nexec /sbin/mkfs.ext4 "$@"\\n' > mkfs.ext4
  chmod +x blkid mkfs.ext4`;

it('never formats a volume again, even if blkid cannot read the device', () =>
  withCluster(async (cluster) => {
    const [node = ''] = NODES;
    const hasRunMkfs = async (): Promise<boolean> =>
      (await cluster.runInDriver(node, 'agent', 'ls /')).includes('mkfs-has-run');
    await cluster.scheduleOn(node);
    await cluster.runInDriver(node, 'agent', BREAK_BLKID);
    const writer = new Writer(cluster, 'writer');
    await writer.start();
    expect(await hasRunMkfs()).toBe(true);

    await writer.stop();
    await cluster.waitUntil(
      'the volume is unstaged',
      async () => !(await writer.readVolume()).status.staged,
    );
    await cluster.runInDriver(node, 'agent', 'rm /mkfs-has-run');
    await writer.start();
    expect(await hasRunMkfs()).toBe(false);
    expect(writer.findLostWrites()).toEqual([]);
  }));
