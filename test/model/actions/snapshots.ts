// Snapshots and bookmarks.
import type { CheckpointInfo } from '../../../core/control/snapshots.ts';
import { pickAny, type Action, type Plan } from '../action.ts';
import { verifySnapshot } from '../audit.ts';
import { Client } from '../client.ts';
import { padContent, SECTOR_BYTES, type Content } from '../content.ts';
import { ABSENT, type Device } from '../device.ts';
import { check } from '../violation.ts';
import type { World } from '../world.ts';
import { hurryResync } from './devices.ts';

const MAX_SNAPSHOTS = 5;
const MAX_STORE_BYTES = 6 * 2 ** 20;

/** Returns the part of a plan that allows for the first snapshot, which must grow all legs for the store. */
export function planStore(
  ...devices: readonly Device[]
): Pick<Plan, 'prepare' | 'neededLegs' | 'refusals'> {
  const growing = devices.filter(({ status }) => status?.snapshots === null);
  return {
    neededLegs: growing.flatMap(({ legs }) => legs),
    prepare: () => Promise.all(growing.map(hurryResync)),
    // The clients can fill the store, so that the new snapshot is dropped at once.
    refusals: ['no-space'],
  };
}

export function getContent(world: World, id: string): Content {
  const content = world.contents.get(id);
  check(content !== undefined, `the checkpoint ${id} has never been listed`);
  return content;
}

/** Returns true if the whole snapshot must be readable, so that `--accept-data-loss` has nothing to skip. */
export function isReadable(world: World, device: Device, { id }: CheckpointInfo): boolean {
  const mayFail = device.mayHaveLostData || device.isUnanchored || device.isAtRisk;
  return !mayFail && !getContent(world, id).mayFailRead(0, Infinity);
}

export const countSectors = ({ sizeBytes }: CheckpointInfo): number => sizeBytes / SECTOR_BYTES;

/**
 * Returns the plan of a command that overwrites the device with `target`. Unless the device stays
 * closed afterward, it must hold either the old or the new content, and never a mixture.
 */
export function planOverwrite(device: Device, target: Content, run: () => Promise<unknown>): Plan {
  const before = device.content.copyWithUnflushed();
  const wasOpen = device.isOpen;
  return {
    claims: ['content'],
    run: () => {
      device.lostBlock = undefined;
      device.content.allowContent(target);
      return run();
    },
    verify: async (hasSucceeded) => {
      if (hasSucceeded) device.content.replaceContent(target);
      if (!device.isOpen || device.isAtRisk) return;
      const { content, sectors } = device;
      await Client.use(device, (client) => client.readAll(content, sectors));
      check(
        !wasOpen || [before, target].some((other) => !content.differsFrom(other, sectors)),
        `${device.name} is open to clients with a mixture of its old and new content`,
      );
    },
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
        ...planStore(device),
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
  'snapshot create --keep': {
    commands: ['snapshot-create'],
    weight: 5,
    needs: 'mirror',
    plan: ({ device, prng, uniqueName }) => {
      const { name, host } = device;
      const [label, keep] = [prng.pick(['hourly', 'hourly', 'daily']), prng.between(1, 2)];
      const list = (): CheckpointInfo[] =>
        device.snapshots.filter((one) => one.label === label && !one.isHeld);
      const expired = list().slice(0, list().length - keep + 1);
      return {
        text: `${keep} ${uniqueName} --label ${label}`,
        isAlone: true,
        ...planStore(device),
        effects: { [`checkpoint ${uniqueName}`]: 'snapshot' },
        mayChange: (fact) => expired.some((one) => fact === `checkpoint ${one.name}`),
        run: () => host.call('snapshot-create', { name, snapshot: uniqueName, label, keep }),
        verify: (hasSucceeded) =>
          check(!hasSucceeded || list().length <= keep, `${name} keeps too many`),
      };
    },
  },
  'snapshot create --dry-run': {
    commands: ['snapshot-preview'],
    weight: 2,
    needs: 'mirror',
    plan: ({ device }) => {
      const { name, host } = device;
      const removable = device.snapshots.filter((one) => one.label === 'hourly' && !one.isHeld);
      return {
        isAlone: true,
        run: async () => {
          const { removed } = await host.call('snapshot-preview', {
            name,
            label: 'hourly',
            keep: 1,
          });
          for (const old of removed)
            check(
              removable.some((one) => one.name === old),
              `${name}@${old} must not expire`,
            );
        },
      };
    },
  },
  'snapshot create group': {
    commands: ['snapshot-create-group'],
    weight: 5,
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
      const { stops } = device.host;
      const keep = prng.between(1, 2);
      const mayExpire = (member: Device): string[] =>
        member.snapshots
          .filter(({ label, isHeld }) => label === 'group' && !isHeld)
          .map(({ name }) => `checkpoint ${name}`);
      return {
        text: `${other.name} ${uniqueName}`,
        isAlone: true,
        otherDevices: [other],
        ...planStore(...group),
        // The daemon limits the time for which it pauses the writes.
        refusals: ['no-space', 'timeout'],
        run: async () => {
          for (const member of group) {
            const facts = [`checkpoint ${uniqueName}`, ...mayExpire(member)];
            member.changeRules.push((fact) => facts.includes(fact));
          }
          await device.host.call('snapshot-create-group', { members, label: 'group', keep });
        },
        verify: async (hasSucceeded) => {
          const isInterrupted = group.some((one) => one.isAtRisk || one.host.stops !== stops);
          for (const member of group.filter(({ isRunning }) => isRunning)) {
            const created = member.checkpoints.find(({ name }) => name === uniqueName);
            check(
              (created !== undefined) === hasSucceeded || (isInterrupted && !hasSucceeded),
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
        run: () => device.host.call('snapshot-hold', args),
      };
    },
  },
  acknowledge: {
    commands: ['acknowledge'],
    weight: 3,
    needs: 'mirror',
    plan: ({ device }) => {
      const dropped = device.checkpoints.filter(({ dropCause }) => dropCause !== null);
      if (device.status?.conditions.some(({ remedy }) => remedy === 'acknowledge') !== true)
        return null;
      return {
        effects: Object.fromEntries(dropped.map(({ name }) => [`dropped ${name}`, ABSENT])),
        // Without a crash, the event still explains a drop that is acknowledged at once.
        isAlone: true,
        run: () => device.host.call('acknowledge', { name: device.name }),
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
        isFragile: true,
        run: () => verifySnapshot(world, device, snapshot),
      };
    },
  },
  'snapshot remove': {
    commands: ['snapshot-remove'],
    weight: 5,
    needs: 'mirror',
    plan: ({ device, prng, plans }) => {
      const checkpoint = pickAny(prng, device.checkpoints);
      if (checkpoint === undefined) return null;
      const { id, name, kind } = checkpoint;
      const fact = `checkpoint ${name}`;
      const isRepeated = plans.some(({ effects }) => effects?.[fact] !== undefined);
      const force = prng.ratio(1, 2);
      const keepBookmark = kind === 'snapshot' && prng.ratio(1, 2);
      return {
        text: `${name}${keepBookmark ? ', keeping a bookmark' : ''}${force ? ' --force' : ''}`,
        // A held snapshot stays even with --force, unless another command of the step releases it.
        effects: { [fact]: keepBookmark ? 'bookmark' : ABSENT },
        refusals: checkpoint.isHeld ? ['busy', 'would-lose-data'] : [],
        // If the store or another removal has just left a bookmark, this command deletes that.
        mayChange: (changed, _, to) =>
          changed === fact && to === ABSENT && (isRepeated || device.wasDropped(name)),
        verify: (hasSucceeded) => {
          const mayBeReleased = plans.some(({ effects }) => effects?.[`held ${name}`] === ABSENT);
          const isKept = !checkpoint.isHeld || mayBeReleased;
          check(isKept || !hasSucceeded, `the held snapshot ${name} is gone`);
        },
        run: () =>
          device.host.call('snapshot-remove', {
            name: device.name,
            snapshot: id,
            keepBookmark,
            force,
          }),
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
      const acceptDataLoss = prng.ratio(1, 2) && isReadable(world, device, snapshot);
      const target = padContent(getContent(world, snapshot.id), sectors, sectors);
      const plan = planOverwrite(device, target, () =>
        device.host.call('snapshot-rollback', {
          name: device.name,
          snapshot: snapshot.id,
          acceptDataLoss,
        }),
      );
      return {
        ...plan,
        text: `${snapshot.name}${acceptDataLoss ? ' --accept-data-loss' : ''}`,
        refusals: ['no-space'],
      };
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
    needsAllLegs: true,
    plan: ({ device }) => {
      const snapshotSpaceBytes = (device.status?.snapshots?.storeBytes ?? 0) + 2 ** 20;
      if (snapshotSpaceBytes > MAX_STORE_BYTES) return null;
      return {
        text: String(snapshotSpaceBytes),
        // The store may have grown automatically since the status was read, and cannot shrink with snapshots.
        refusals: ['would-lose-data'],
        run: async () => {
          const args = { name: device.name, snapshotSpaceBytes };
          // The command extends the leg files before it moves their metadata, and can fail in between.
          const { hasEnlargedLegs } = device;
          device.hasEnlargedLegs = true;
          const found = (await device.host.call('resize', args)).snapshotSpaceBytes ?? 0;
          device.hasEnlargedLegs = hasEnlargedLegs;
          check(found >= snapshotSpaceBytes, `the store of ${device.name} has only ${found} bytes`);
        },
      };
    },
  },
  'resize store down': {
    commands: ['resize'],
    weight: 2,
    needs: 'mirror',
    plan: ({ device }) => {
      const snapshotSpaceBytes = (device.status?.snapshots?.storeBytes ?? 0) - 2 ** 17;
      if (snapshotSpaceBytes < 2 ** 20 || device.snapshots.length > 0) return null;
      return {
        isAlone: true,
        text: String(snapshotSpaceBytes),
        refusals: ['would-lose-data'],
        run: async () => {
          const args = { name: device.name, snapshotSpaceBytes };
          const found = (await device.host.call('resize', args)).snapshotSpaceBytes;
          check(found === snapshotSpaceBytes, `the store of ${device.name} has ${found} bytes`);
        },
      };
    },
  },
} satisfies Record<string, Action>;
