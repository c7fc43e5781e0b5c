// Stops and crashes of the daemons.
import type { Prng } from '../../support/util/prng.ts';
import { runOrThrow } from '../../support/process/run.ts';
import type { Action } from '../action.ts';
import type { Host } from '../host.ts';
import { check } from '../violation.ts';
import type { World } from '../world.ts';

/**
 * Checks the exit code after SIGTERM. The anchor lets every final flush succeed, unless the peer-loss
 * policy keeps a mirror from continuing without a lost leg.
 */
function checkCleanStop(world: World, host: Host, exit: unknown): void {
  const { unflushedDevices } = host;
  check(exit === Number(unflushedDevices.length > 0), `the daemon has exited with ${String(exit)}`);
  for (const device of world.devices.filter(({ name }) => unflushedDevices.includes(name)))
    check(
      device.isAtRisk || device.mayWaitForFence,
      `the final flush of ${device.name} has failed`,
    );
}

/** Starts a daemon. A daemon that cannot use its state directory exits, and is started again. */
async function start(world: World, host: Host): Promise<void> {
  await host.start().catch((error: unknown) => {
    if (!world.victims.has('state')) throw error;
    world.storage.interceptor.setHandler(null);
    return world.endFaults(({ victims }) => victims.includes('state')).then(() => host.start());
  });
}

/** Sends `signal` to the daemons before it returns, runs `meanwhile`, and starts them again. */
export async function restart(
  world: World,
  hosts: readonly Host[],
  signal: 'SIGKILL' | 'SIGTERM',
  meanwhile?: () => Promise<void>,
): Promise<void> {
  // A shared mirror can have a leg on the stopped host.
  const devices = world.devices.filter(({ host, isShared }) => isShared || hosts.includes(host));
  const flushes = devices.map((device) => ({ device, onFlushed: device.content.beginFlush() }));
  const exits = hosts.map((host) => host.stop(signal));
  // A process cannot exit while one of its threads is blocked in a filesystem.
  await world.endFaults(({ isBlocking }) => isBlocking);
  for (const [i, host] of hosts.entries()) {
    const exit = await exits[i];
    if (signal === 'SIGKILL') {
      check(exit === signal, `the daemon has exited with ${exit}`);
      continue;
    }
    checkCleanStop(world, host, exit);
    for (const { device, onFlushed } of flushes) {
      const isServed =
        device.isRunning && device.is('server', host.name) && device.is('device', 'present');
      if (isServed && !host.unflushedDevices.includes(device.name)) onFlushed();
    }
  }
  for (const device of devices) device.onCrash();
  await meanwhile?.();
  await Promise.all(hosts.map((host) => start(world, host)));
}

/** Kills both daemons before it returns, discards what is not durable, and starts them again. */
export function cutPower(world: World, prng: Prng): Promise<void> {
  return restart(world, world.hosts, 'SIGKILL', async () => {
    // The test's own processes must have closed their files.
    await world.waitForPrograms();
    await world.storage.cutPower(prng);
    for (const { content } of world.devices) content.cutPower();
    // An export whose file is still faulty fails to start, and needs another restart after the fault.
    for (const leg of world.brokenExports)
      if (!world.isFaulty(leg)) world.brokenExports.delete(leg);
    // The daemon accepts a truncated ledger only if the file is older than the boot.
    const ledgers = world.hosts.map(({ stateDir }) => `${stateDir}/connections.json`);
    await runOrThrow('touch', ['--no-create', '--date=@0', ...ledgers]);
  });
}

function declareRestart(weight: number, signal: 'SIGKILL' | 'SIGTERM'): Action {
  return {
    commands: [],
    weight,
    needs: 'any',
    plan: ({ world, device, prng }) => {
      const host = prng.pick(device.hosts);
      return {
        text: `host ${host.name}`,
        claims: ['daemon', 'storage'],
        run: () => restart(world, [host], signal),
      };
    },
  };
}

export const RESTART_ACTIONS = {
  'kill -9': declareRestart(2, 'SIGKILL'),
  restart: declareRestart(3, 'SIGTERM'),
  shutdown: {
    commands: ['leave-peers'],
    weight: 1,
    needs: 'any',
    isAlone: true,
    plan: ({ world, device, prng }) => {
      const host = prng.pick(device.hosts);
      return {
        text: `host ${host.name}`,
        claims: ['daemon', 'storage'],
        isAlone: true,
        isFragile: true,
        run: async () => {
          await world.endFaults(({ isBlocking }) => isBlocking);
          await host.call('leave-peers', {});
          await restart(world, [host], 'SIGTERM');
        },
      };
    },
  },
} satisfies Record<string, Action>;
