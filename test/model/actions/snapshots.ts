// Snapshots, backups, restores and replication.
import { join } from 'node:path';

import type { CheckpointInfo } from '../../../core/control/snapshots.ts';
import type { BackupReport, RestoreReport } from '../../../core/control/transfers.ts';
import { pickAny, type Action, type Context, type Plan } from '../action.ts';
import { verifyBackup, verifySnapshot } from '../audit.ts';
import { Client } from '../client.ts';
import { padContent, SECTOR_BYTES, type Content } from '../content.ts';
import { ABSENT, type ChangeRule, type Device } from '../device.ts';
import { check } from '../violation.ts';
import type { World } from '../world.ts';

const MAX_SNAPSHOTS = 5;
const KEPT_BACKUPS = 2;
const MAX_STORE_BYTES = 6 * 2 ** 20;
const RECEIVE_COMMANDS = [
  'incoming-open',
  'incoming-begin',
  'incoming-grow-store',
  'incoming-drop-snapshots',
  'incoming-progress',
  'incoming-commit',
  'incoming-close',
] as const;

/** A transfer adds checkpoints and deletes old bookmarks, and removes only its own snapshots. */
const mayChangeCheckpoints: ChangeRule = (fact, from) =>
  fact.startsWith('checkpoint ') && (from !== 'snapshot' || fact.includes('dmio-backup'));

function getContent(world: World, id: string): Content {
  const content = world.contents.get(id);
  check(content !== undefined, `the checkpoint ${id} has never been listed`);
  return content;
}

const countSectors = ({ sizeBytes }: CheckpointInfo): number => sizeBytes / SECTOR_BYTES;

/**
 * Returns the plan of a command that overwrites the device with `target`. Unless the device stays
 * closed afterward, it must hold either the old or the new content, and never a mixture.
 */
function planOverwrite(device: Device, target: Content, run: () => Promise<unknown>): Plan {
  const before = device.content.copyWithUnflushed();
  const wasOpen = device.isOpen;
  let hasSucceeded = false;
  return {
    claims: ['content'],
    run: async () => {
      device.lostBlock = undefined;
      device.content.allowContent(target);
      await run();
      hasSucceeded = true;
    },
    verify: async () => {
      if (hasSucceeded) device.content.replaceContent(target);
      if (!device.isOpen) return;
      const { content, sectors } = device;
      await Client.use(device, (client) => client.readAll(content, sectors));
      const isEqual = (other: Content): boolean =>
        !Array.from({ length: sectors }).some((_, sector) => content.differsAt(sector, other));
      check(
        !wasOpen || isEqual(before) || isEqual(target),
        `${device.name} is open to clients with a mixture of its old and new content`,
      );
    },
  };
}

/** Returns the plan of a restore or a replication of the checkpoint `id`. */
function planReceive(
  { world, device }: Context,
  id: string,
  sectors: number,
  args: string[],
): Plan {
  const source = getContent(world, id);
  const force = args.includes('--force');
  const target = padContent(source, sectors, Math.max(sectors, device.sectors));
  const plan = planOverwrite(device, target, async () => {
    const { snapshot } = (await device.host.dmio(...args)) as RestoreReport;
    check(snapshot.id === id, `${device.name} has received ${snapshot.name} instead`);
  });
  return {
    ...plan,
    refusals: ['no-space', 'would-lose-data', 'busy', 'bad-argument'],
    mayChange: (fact, from, to) =>
      mayChangeCheckpoints(fact, from, to) ||
      (force && fact.startsWith('checkpoint ') && to === 'bookmark') ||
      (fact === 'size' && Number(to) >= Math.max(Number(from), sectors * SECTOR_BYTES)),
  };
}

export const SNAPSHOT_ACTIONS = {
  'snapshot create': {
    commands: ['snapshot-create'],
    weight: 10,
    needs: 'mirror',
    plan: ({ world, device, prng, uniqueName }) => {
      if (device.snapshots.length >= MAX_SNAPSHOTS) return null;
      const bookmark = prng.ratio(1, 6);
      const args = { name: device.name, snapshot: uniqueName, bookmark };
      return {
        text: `${uniqueName}${bookmark ? ' --bookmark' : ''}`,
        // The clients can fill the store, so that the new snapshot is dropped at once.
        refusals: ['no-space'],
        effects: { [`checkpoint ${uniqueName}`]: bookmark ? 'bookmark' : 'snapshot' },
        run: async () => {
          const content = device.content.startRecording();
          try {
            const { snapshot } = await device.host.call('snapshot-create', args);
            world.contents.set(snapshot.id, content);
          } finally {
            device.content.stopRecording(content);
          }
        },
      };
    },
  },
  'snapshot create group': {
    commands: ['snapshot-create-group'],
    weight: 3,
    needs: 'mirror',
    plan: ({ world, device, prng, uniqueName }) => {
      const others = world.devices.filter(
        (other) => other !== device && other.host === device.host && other.isMirror && other.isOpen,
      );
      const other = pickAny(prng, others);
      if (other === undefined) return null;
      const group = [device, other];
      if (group.some(({ snapshots }) => snapshots.length >= MAX_SNAPSHOTS)) return null;
      const members = group.map(({ name }) => ({ name, snapshot: uniqueName }));
      const isOwn: ChangeRule = (fact) => fact === `checkpoint ${uniqueName}`;
      let hasSucceeded = false;
      return {
        text: `${other.name} ${uniqueName}`,
        isAlone: true,
        refusals: ['no-space', 'timeout'],
        run: async () => {
          for (const member of group) member.changeRules.push(isOwn);
          await device.host.call('snapshot-create-group', { members, label: 'group' });
          hasSucceeded = true;
        },
        verify: async () => {
          for (const member of group) {
            const created = member.checkpoints.find(({ name }) => name === uniqueName);
            check(
              (created !== undefined) === hasSucceeded,
              `${member.name} disagrees with the outcome of the group`,
            );
            if (created?.kind === 'snapshot') await verifySnapshot(world, member, created);
          }
        },
      };
    },
  },
  'snapshot hold': {
    commands: ['snapshot-hold'],
    weight: 3,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const snapshot = pickAny(prng, device.snapshots);
      if (snapshot === undefined) return null;
      const args = { name: device.name, snapshot: snapshot.id, isHeld: !snapshot.isHeld };
      return {
        text: `${snapshot.name}${args.isHeld ? '' : ', releasing it'}`,
        effects: { [`held ${snapshot.name}`]: args.isHeld ? 'true' : ABSENT },
        // The store may just have dropped the snapshot.
        refusals: ['no-snapshot'],
        run: () => device.host.call('snapshot-hold', args),
      };
    },
  },
  'snapshot acknowledge': {
    commands: ['snapshot-acknowledge'],
    weight: 3,
    needs: 'mirror',
    plan: ({ device }) => {
      const dropped = device.checkpoints.filter(({ dropCause }) => dropCause !== null);
      if (dropped.length === 0) return null;
      return {
        effects: Object.fromEntries(dropped.map(({ name }) => [`dropped ${name}`, ABSENT])),
        // Without a crash, the event still explains a drop that is acknowledged at once.
        isAlone: true,
        run: () => device.host.call('snapshot-acknowledge', { name: device.name }),
      };
    },
  },
  'snapshot read': {
    commands: [],
    weight: 4,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const snapshot = pickAny(prng, device.snapshots);
      if (snapshot === undefined) return null;
      return {
        text: snapshot.name,
        isAlone: true,
        run: () => verifySnapshot(world, device, snapshot),
      };
    },
  },
  'snapshot remove': {
    commands: ['snapshot-remove'],
    weight: 5,
    needs: 'mirror',
    plan: ({ device, prng }) => {
      const checkpoint = pickAny(prng, device.checkpoints);
      if (checkpoint === undefined) return null;
      const { id, name, kind } = checkpoint;
      const keepBookmark = kind === 'snapshot' && prng.ratio(1, 2);
      return {
        text: `${name}${keepBookmark ? ', keeping a bookmark' : ''}`,
        effects: { [`checkpoint ${name}`]: keepBookmark ? 'bookmark' : ABSENT },
        refusals: checkpoint.isHeld ? ['busy', 'would-lose-data'] : ['busy'],
        // The store may just have dropped the snapshot, in which case the bookmark is deleted.
        mayChange: (fact, _, to) =>
          fact === `checkpoint ${name}` && to === ABSENT && device.wasDropped(name),
        run: () =>
          device.host.call('snapshot-remove', { name: device.name, snapshot: id, keepBookmark }),
      };
    },
  },
  'snapshot diff': {
    commands: ['snapshot-diff'],
    weight: 3,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const from = pickAny(prng, device.checkpoints);
      if (from === undefined) return null;
      const to = pickAny(prng, device.checkpoints.slice(device.checkpoints.indexOf(from) + 1));
      const args = { name: device.name, from: from.id, to: to?.id };
      return {
        text: `${from.name} ${to?.name ?? ''}`,
        claims: ['content'],
        run: async () => {
          const { ranges } = await device.host.call('snapshot-diff', args);
          const later = to === undefined ? device.content : getContent(world, to.id);
          const earlier = getContent(world, from.id);
          for (let sector = 0; sector < countSectors(from); sector += 1) {
            const at = sector * SECTOR_BYTES;
            if (!earlier.differsAt(sector, later)) continue;
            check(
              ranges.some(
                ({ offsetBytes: start, lengthBytes }) => start <= at && at < start + lengthBytes,
              ),
              `the diff of ${device.name} misses the change at sector ${sector}`,
            );
          }
        },
      };
    },
  },
  'snapshot rollback': {
    commands: ['snapshot-rollback'],
    weight: 4,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const snapshot = pickAny(prng, device.snapshots);
      if (snapshot === undefined) return null;
      const sectors = countSectors(snapshot);
      const target = padContent(getContent(world, snapshot.id), sectors, sectors);
      const plan = planOverwrite(device, target, () =>
        device.host.call('snapshot-rollback', { name: device.name, snapshot: snapshot.id }),
      );
      // The daemon may not have noticed yet that the clients of the previous step are gone.
      return { ...plan, text: snapshot.name, refusals: ['no-space', 'busy'] };
    },
  },
  'snapshot abandon': {
    commands: ['snapshot-abandon'],
    weight: 1,
    needs: 'mirror',
    plan: ({ device }) => ({
      claims: ['content'],
      run: () => device.host.call('snapshot-abandon', { name: device.name }),
    }),
  },
  'resize store': {
    commands: ['resize'],
    weight: 2,
    needs: 'mirror',
    plan: ({ device }) => {
      const snapshotSpaceBytes = (device.status?.snapshots?.storeBytes ?? 0) + 2 ** 20;
      if (snapshotSpaceBytes > MAX_STORE_BYTES) return null;
      return {
        text: String(snapshotSpaceBytes),
        // The store may have grown automatically since the status was read, and cannot shrink.
        refusals: ['would-lose-data'],
        run: async () => {
          const args = { name: device.name, snapshotSpaceBytes };
          const found = (await device.host.call('resize', args)).snapshotSpaceBytes ?? 0;
          check(found >= snapshotSpaceBytes, `the store of ${device.name} has only ${found} bytes`);
        },
      };
    },
  },
  backup: {
    commands: ['transfer-report'],
    weight: 4,
    needs: 'mirror',
    plan: ({ world, device, prng }) => {
      const directory = join(world.dir, 'backups', device.backupName);
      const flags = ['--keep', String(KEPT_BACKUPS), ...(prng.ratio(1, 4) ? ['--compare'] : [])];
      return {
        text: flags.join(' '),
        claims: ['backups'],
        mayChange: mayChangeCheckpoints,
        // The store can drop the snapshot, and a comparison can find a flipped bit.
        refusals: [
          'io',
          'no-space',
          ...(device.mayHaveLostData ? (['untracked-change'] as const) : []),
        ],
        run: async () => {
          // Even a run that fails at its end may have replaced the oldest image.
          const kept = world.backups.get(directory)?.slice(1 - KEPT_BACKUPS) ?? [];
          world.backups.set(directory, kept);
          const content = device.content.startRecording();
          const { image, snapshot, sizeBytes } = (await device.host
            .dmio('backup', device.name, directory, ...flags)
            .catch((error: unknown) => {
              world.backups.delete(directory);
              throw error;
            })
            .finally(() => device.content.stopRecording(content))) as BackupReport;
          world.contents.set(snapshot.id, content);
          kept.push({ image, checkpointId: snapshot.id, sectors: sizeBytes / SECTOR_BYTES });
        },
        verify: async () => {
          for (const backup of world.backups.get(directory) ?? [])
            await verifyBackup(world, backup);
          if (world.backups.has(directory)) await device.host.dmio('verify', directory);
        },
      };
    },
  },
  restore: {
    commands: RECEIVE_COMMANDS,
    weight: 3,
    needs: 'mirror',
    plan: (context) => {
      const { world, device, prng } = context;
      // The newest image of a directory survives a concurrent backup.
      const backup = pickAny(
        prng,
        [...world.backups.values()].flatMap((all) => all.slice(-1)),
      );
      if (backup === undefined) return null;
      const args = ['restore', backup.image, device.name, ...(prng.ratio(1, 2) ? ['--force'] : [])];
      const plan = planReceive(context, backup.checkpointId, backup.sectors, args);
      return { ...plan, text: args.slice(1).join(' ').replace(world.dir, '') };
    },
  },
  replicate: {
    commands: RECEIVE_COMMANDS,
    weight: 5,
    needs: 'mirror',
    plan: (context) => {
      const { world, device, prng } = context;
      const others = world.devices.filter((other) => other !== device && other.status !== null);
      const source = pickAny(
        prng,
        others.filter(({ snapshots }) => snapshots.length > 0),
      );
      const snapshot = source?.snapshots.at(-1);
      if (source === undefined || snapshot === undefined) return null;
      const uri = source.host.getUri(`${source.name}@${snapshot.id}`);
      const flags = prng.ratio(3, 4) ? ['--force'] : [];
      const args = ['replicate', uri, device.name, ...flags];
      const plan = planReceive(context, snapshot.id, countSectors(snapshot), args);
      // The clients of the source can fill its store, which drops the snapshot.
      const refusals = [...(plan.refusals ?? []), 'io', 'no-snapshot'] as const;
      return { ...plan, refusals, text: `from ${source.name}@${snapshot.name} ${flags.join('')}` };
    },
  },
} satisfies Record<string, Action>;
