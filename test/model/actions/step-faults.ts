// The faults that are placed relative to the other actions of a step: at their Nth storage operation,
// or at the moment that they have ended. Counting operations reaches the inside of a command whatever
// the speed of the machine, which a delay cannot.
import { existsSync } from 'node:fs';
import { dirname } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';

import { ERRNO } from '../../../core/base/errno.ts';
import { pickFailureErrno, type DiskErrnoName } from '../../support/disk-errnos.ts';
import type { Prng } from '../../support/util/prng.ts';
import type { Action, Context, Plan } from '../action.ts';
import type { Operation } from '../storage/interceptor.ts';
import type { Victim } from '../world.ts';
import { cutPower, restart } from './restarts.ts';

/** Commands have from one to about a hundred operations, so all orders of magnitude are equally likely. */
const pickOrdinal = (prng: Prng, limits: number[]): number => prng.between(1, prng.pick(limits));

const isRestart = ({ plans }: Context): boolean => plans[0]?.claims?.includes('daemon') === true;

/** Returns what an operation belongs to, unless it has nothing to do with the actions of the step. */
function findVictim(context: Context, { path, isChange }: Operation): Victim | undefined {
  const { world, device } = context;
  const { storage } = world;
  if (path.startsWith(storage.backupFilesystem.path)) return 'backups';
  if (path.startsWith(storage.stateFilesystem.path)) {
    // The daemon writes these files in the background.
    if (/clients\.json|connections\.json|events/.test(path) && !isRestart(context))
      return undefined;
    // Without its record, a forwarder would look like a second, failed server.
    const forwarders = world.devices.map(
      (one) => `${one.forwarder?.stateDir}/devices/${one.name}.json`,
    );
    if (!isChange && forwarders.includes(path)) return undefined;
    // An export whose owner cannot be read rightly refuses the writes of all clients.
    return /owners\/(m\d|plain)/.test(path) ? undefined : 'state';
  }
  const leg = storage.findLeg(path);
  const isForeign = world.devices.some((one) => one !== device && leg && one.legs.includes(leg));
  return isForeign && !isRestart(context) ? undefined : leg;
}

/** Returns the storage that the actions of the step are most likely to use. */
function pickTarget({ prng, plans }: Context): 'state' | 'backups' | 'legs' {
  if (plans.some(({ usesBackups }) => usesBackups) && prng.ratio(3, 4)) return 'backups';
  return prng.pick(['state', 'legs'] as const);
}

const isTarget = (target: string, victim: Victim | undefined): victim is Victim =>
  typeof victim === 'object' ? target === 'legs' : target === victim;

const describeHit = ({ call, path }: Operation): string => `, which was ${call} ${path}`;

export interface InjectedError {
  readonly target: 'state' | 'backups' | 'legs';
  readonly kind: 'change' | 'read';
  readonly code: DiskErrnoName;
  /** True if all later operations of this kind fail too, until the commands have ended. */
  readonly isLasting: boolean;
  readonly ordinal: number;
}

/** Chooses an error. If `previous` has struck the same action, this one strikes a little later. */
function chooseError(context: Context, previous: InjectedError | undefined): InjectedError {
  const { prng } = context;
  const isLasting = prng.ratio(1, 2);
  if (previous === undefined) {
    const target = pickTarget(context);
    // A running device does not depend on reading the state directory.
    const mayRead = target !== 'state' || isRestart(context) || !context.device.isRunning;
    const kind = mayRead && prng.ratio(1, 2) ? 'read' : 'change';
    const isFull = kind === 'change' && !prng.ratio(1, 2);
    const ordinal = pickOrdinal(prng, target === 'backups' ? [8, 32, 64] : [2, 4, 8, 16, 32]);
    const code = isFull ? 'ENOSPC' : pickFailureErrno(`${target} ${kind} ${ordinal}`);
    return { target, kind, code, isLasting, ordinal };
  }
  const ordinal = previous.ordinal + prng.between(1, 3 + (previous.ordinal >> 1));
  return { ...previous, isLasting, ordinal };
}

function planError(context: Context): Plan {
  const { world } = context;
  const { interceptor } = world.storage;
  const error = chooseError(context, world.lastError);
  const { target, kind, code, isLasting, ordinal } = error;
  let count = 0;
  const plan = {
    text: `${isLasting ? 'lasting ' : ''}${code} at ${kind} ${ordinal} of the ${target}`,
    claims: ['faults'] as const,
    run: async (others?: Promise<unknown>) => {
      interceptor.setHandler((operation) => {
        const victim = findVictim(context, operation);
        if (!isTarget(target, victim) || operation.isChange !== (kind === 'change')) return 0;
        if (typeof victim === 'object' && world.isSpared(victim, true)) return 0;
        count += 1;
        if (count < ordinal || (count > ordinal && !isLasting)) return 0;
        if (count === ordinal) plan.text += describeHit(operation);
        world.lastError = error;
        world.onFault(victim);
        return ERRNO[code];
      });
      await others?.finally(() => interceptor.setHandler(null));
    },
  };
  return plan;
}

/** Runs `crash` when a process is about to make the Nth change. */
function planCrash(
  context: Context,
  crash: (pid: number | null) => Promise<void> | undefined,
): Plan {
  const { world, prng } = context;
  const { interceptor } = world.storage;
  const target = pickTarget(context);
  const ordinal = pickOrdinal(prng, [3, 8, 16, 40]);
  let count = 0;
  const plan = {
    text: `at change ${ordinal} of the ${target}`,
    claims: ['daemon', 'storage'] as const,
    run: async (others?: Promise<unknown>) => {
      await new Promise((resolve) => {
        interceptor.setHandler((operation) => {
          if (!operation.isChange || !isTarget(target, findVictim(context, operation))) return 0;
          count += 1;
          if (count < ordinal) return 0;
          interceptor.setHandler(null);
          plan.text += describeHit(operation);
          resolve(crash(operation.pid));
          return 0;
        });
        void others?.then(resolve, resolve);
      }).finally(() => interceptor.setHandler(null));
    },
  };
  return plan;
}

/** The files that must survive a power cut, unless they are temporary. */
const DURABLE_FILE = /\/state\/\w\/(devices|owners|transfers)\/|\/backups\/.*\//;

/**
 * Requires every change of a durable file to be followed by the fsync that POSIX demands. A power cut
 * rarely shows a missing one, because ext4 commits its whole journal at any later fsync.
 */
function planSyncCheck({ world, plans }: Context): Plan | null {
  const { interceptor } = world.storage;
  if (world.faults.size > 0 || plans.some(({ claims }) => claims?.includes('storage'))) return null;
  /** The file that has been changed, by the file or directory that needs the fsync. */
  const unsynced = new Map<string, string>();
  const record = ({ call, path }: Operation): number => {
    if (call.endsWith('sync') || call === 'unlink') unsynced.delete(path);
    if (!DURABLE_FILE.test(path)) return 0;
    const isTemporary = /\.tmp$|\/next\.part|lock$/.test(path);
    if (/write|truncate/.test(call)) unsynced.set(path, path);
    else if (/^(creat|rename|link)$/.test(call) && !isTemporary) unsynced.set(dirname(path), path);
    return 0;
  };
  // A directory needs no fsync for a file that could not be created, or has been deleted again.
  const listMissing = (): string[] =>
    [...unsynced].flatMap(([path, file]) => (path === file || existsSync(file) ? path : []));
  const describe = (): string => `an fsync of ${listMissing().join(' and ')}`;
  // A record that the daemon saves in the background may still be on its way.
  const waitForSyncs = async (): Promise<void> => {
    while (listMissing().length > 0) await sleep(5);
  };
  return {
    claims: ['faults'],
    run: async (others) => {
      interceptor.setHandler(record);
      const isSuccess = await others;
      if (isSuccess === true) await world.waitFor(describe, waitForSyncs());
      interceptor.setHandler(null);
    },
  };
}

const declare = (weight: number, plan: Action['plan']): Action => ({
  commands: [],
  weight,
  needs: 'any',
  plan,
});

export const STEP_FAULTS = {
  'check syncs': declare(1, planSyncCheck),
  'fail operation': declare(10, planError),
  'kill during': declare(3, (context) =>
    planCrash(context, (pid) => {
      const { world, device } = context;
      const daemon = pid === null ? device.host : world.hosts.find((host) => host.pid === pid);
      if (daemon === undefined) world.killPrograms();
      return daemon && restart(world, [daemon], 'SIGKILL');
    }),
  ),
  'crash threads during': declare(2, (context) => {
    const { world, device } = context;
    const { host } = device;
    // The node engine has no I/O threads, and the daemon gives up on threads that keep crashing.
    if (world.setup.engine === 'node' || host.hasLostThreads || !device.isRunning) return null;
    if (world.faults.size > 0 || world.devices.some(({ isAtRisk }) => isAtRisk)) return null;
    return planCrash(context, () => {
      for (const other of world.devices) other.onCrash();
      return host.crashThreads();
    });
  }),
  'power cut during': declare(2, (context) =>
    planCrash(context, () => {
      context.world.killPrograms();
      return cutPower(context.world, context.prng);
    }),
  ),
  // Any later fsync could make up for a missing one, so nothing may come between.
  'power cut after': declare(4, ({ world, prng }) => ({
    claims: ['daemon', 'storage'],
    run: async (others) => others?.then(() => cutPower(world, prng)),
  })),
} satisfies Record<string, Action>;
