/**
 * Protects the legs from which another mirror can be assembled. `--force` does not overwrite such a leg,
 * because the command that has created a mirror is easily repeated, for example after a reinstall.
 */
import { fallBackOn } from '../../../core/base/expected-errors.ts';
import { ControlError, isControlError } from '../../../core/control/error.ts';
import { isLegUri } from '../../../core/control/leg-name.ts';
import { shellQuote } from '../../../core/control/shell-quote.ts';
import {
  listsSelfInSync,
  type LegMetadata,
  type Superblock,
} from '../../../core/mirror/format/superblock.ts';
import { assert } from '../../../core/base/assert.ts';
import type { BlockDevice } from '../../../core/block/device.ts';
import { readLegsMetadata } from '../metadata-io.ts';
import { ProxyBlockDevice, submitBlockCommand } from '../proxy-device.ts';
import { readPartitions } from './partitions.ts';

export interface CurrentLeg {
  readonly path: string;
  readonly superblock: Superblock;
}

/**
 * Returns the legs whose superblocks list them as in sync, except those of the mirror `ownUuid`. A mirror at
 * sequence number 1 has never been started, so it has nothing to lose.
 */
export function listCurrentLegs(
  legs: readonly { readonly path: string; readonly metadata: LegMetadata }[],
  ownUuid: string | null = null,
): CurrentLeg[] {
  return legs.flatMap(({ path, metadata }) => {
    if (metadata.kind !== 'superblock') return [];
    const { superblock } = metadata;
    const isCurrent = superblock.sequence > 1 && listsSelfInSync(superblock);
    return isCurrent && superblock.mirrorUuid !== ownUuid ? [{ path, superblock }] : [];
  });
}

/** Returns the superblock of a partition of `device` that is a current leg. Ignores what cannot be read. */
export async function findCurrentPartition(device: BlockDevice): Promise<Superblock | undefined> {
  const partitions = await readPartitions(device).catch(fallBackOn(isControlError, []));
  for (const [from, to] of partitions) {
    const sectors = Math.min(to, device.sectors) - from;
    const partition = new ProxyBlockDevice(
      device.name,
      { limits: device.limits, loop: device.loop, sectors },
      (command) =>
        new Promise((done) =>
          submitBlockCommand(device, { ...command, sector: from + command.sector }, done),
        ),
    );
    const [metadata = { kind: 'none' } as const] = await readLegsMetadata([{ device: partition }]);
    const [current] = listCurrentLegs([{ path: device.name, metadata }]);
    if (current !== undefined) return current.superblock;
  }
  return undefined;
}

/**
 * Returns the refusal to overwrite `legs`.
 * @param running the name of the mirror that wanted the leg, if that name is taken
 * @param formerLeg the inactive leg of that mirror which has the same path
 */
export function currentLegError(
  legs: readonly CurrentLeg[],
  running?: string,
  formerLeg?: string,
): ControlError {
  assert(legs[0] !== undefined, 'no leg is current');
  const {
    path: leg,
    superblock: { mirrorName, mirrorUuid, clean },
  } = legs[0];
  const members = legs.filter(({ superblock }) => superblock.mirrorUuid === mirrorUuid);
  const rename = mirrorName === running ? ` --name old-${mirrorUuid.slice(0, 8)}` : '';
  const start = [formatAssembly(members) + rename];
  const erase = legs.map(formatErasure);
  if (running !== undefined && formerLeg !== undefined) {
    const removal = `dmio leg remove ${shellQuote(running)} ${shellQuote(formerLeg)}`;
    start.unshift(removal);
    erase.unshift(removal);
    erase.push(`dmio leg add ${shellQuote(running)} ${shellQuote(leg)} --force`);
  }
  const warning = isLegUri(leg) && !clean ? ', which may be running on another host' : '';
  return new ControlError(
    'would-lose-data',
    `leg ${leg} belongs to mirror ${mirrorName} (UUID ${mirrorUuid})${warning}. To start that mirror, ` +
      `run: ${start.join(' && ')}. To give up that mirror instead, ${formerLeg === undefined ? 'first ' : ''}run: ${erase.join(' && ')}`,
    formerLeg === undefined
      ? { code: 'current-leg', leg }
      : { code: 're-add-refused', leg, reason: 'current-leg' },
  );
}

/** Returns the command that starts the mirror of `members`, with those of its in-sync legs that are not among them. */
export function formatAssembly(members: readonly CurrentLeg[]): string {
  const others = (members[0]?.superblock.legs ?? []).filter(
    ({ uuid, state }) =>
      state === 'in-sync' && !members.some(({ superblock }) => superblock.legUuid === uuid),
  );
  const paths = [...members.map(({ path }) => path), ...others.map(({ name }) => name)];
  return `dmio assemble ${paths.map(shellQuote).join(' ')}`;
}

function formatErasure({ path, superblock }: CurrentLeg): string {
  return `dmio zero-superblock ${shellQuote(path)}${isLegUri(path) && !superblock.clean ? ' --force' : ''}`;
}
