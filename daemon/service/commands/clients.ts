// The commands about the users of a device: the kernel, NBD clients, and mirrors that use it as a leg.
import { isOwned } from '../../../core/nbd/writer.ts';
import { splitSnapshotName, validateDeviceName } from '../../../core/control/name.ts';
import type { ExportOwnerStatus } from '../../../core/control/owner.ts';
import { listSysfsDirs } from '../../nbd/attach/udev.ts';
import type { ExportOwners } from '../../nbd/server/owners.ts';
import type { ClientStatus } from '../../../core/control/clients.ts';
import { ControlError } from '../../../core/control/error.ts';
import type { DeviceManager } from '../../devices/manager.ts';
import { identifyAll } from '../../devices/peers/messages.ts';
import { checkNotForwarded } from '../../devices/gate.ts';
import type { Handlers } from './handler.ts';

export const CLIENT_HANDLERS = {
  attach: (args, { manager, handover, attachments }) => {
    const { name } = args;
    // Any running device can be attached, and so can its snapshots.
    const { device, snapshot } = splitSnapshotName(name);
    const running = manager.devices.getRunning(device);
    if (snapshot !== null) checkNotForwarded(running, `cannot attach ${name}`);
    const { currentLegs, definition } = running;
    const disks = listSysfsDirs(currentLegs.devices.values());
    const { mirrorUuid } = definition;
    const uri = manager.options.getUri(name);
    const attach = () => attachments.attach({ ...args, disks, mirrorUuid, uri });
    if (args.readOnly === true) return attach();
    return handover.admitAttachment(name, () =>
      manager.server.clients.admitAttachment(name, attach),
    );
  },
  detach: ({ target, force = false }, { attachments }) => attachments.detach(target, force),
  'leave-peers': async (_, { handover }) => ({ warnings: await handover.leave() }),
  attached: (_, { attachments }) => attachments.report(),
  clients: async ({ name, action }, { manager, handover }) => {
    // An admission needs a running device, and the other actions need a device that exists.
    if (action === 'admit-one' || !manager.isFailed(name)) manager.devices.getRunning(name);
    const registry = manager.server.clients;
    if (action === 'admit-one') {
      await handover.relayAdmission(name);
      registry.admitOne(name);
    }
    const forgotten = action === 'forget' ? await forgetClients(manager, name) : [];
    handover.onClientLeft(name, forgotten.length > 0);
    const exclusive = manager.isExclusive(name);
    const admitsOneForMs = registry.getAdmissionMs(name);
    return { name, exclusive, admitsOneForMs, clients: registry.list(name), forgotten };
  },
  owner: ({ name }, { manager }) => {
    const { devices, server } = manager;
    if (name !== undefined)
      return { exports: [describeOwner(devices.getOrThrow(name).name, server.owners)] };
    const all = [...devices.keys()].map((one) => describeOwner(one, server.owners));
    return { exports: all.filter(({ epoch }) => epoch !== null) };
  },
  'clear-owner': async (args, { manager }) => {
    const { name, force = false, acceptDataLoss = false, resetEpoch = false } = args;
    const { owners } = manager.server;
    // The stored owner outlives its device, so `resetEpoch` also accepts the name of a removed device.
    const isRemoved = validateDeviceName(name) === undefined && !manager.has(name);
    if (!(isRemoved && resetEpoch && owners.getOwner(name) !== null))
      manager.devices.getOrThrow(name);
    await owners.clear(name, { force, resetEpoch });
    if (acceptDataLoss) await manager.context.store.outdated.remove(name);
    return { exports: [describeOwner(name, owners)] };
  },
} satisfies Partial<Handlers>;

/**
 * Forgets the expected clients, and the forwarders whose host no longer has them. The connection of a
 * dead host looks alive for minutes, and a live host reconnects by itself, so each host is asked.
 */
async function forgetClients(
  { server: { clients, forwarding } }: DeviceManager,
  name: string,
): Promise<readonly ClientStatus[]> {
  const listed = clients.listForwarders(name);
  const answers = await identifyAll(
    listed.map(({ host }) => host),
    name,
  );
  const lost = listed.filter(({ id, host }) => {
    const answer = answers.get(host);
    return answer instanceof ControlError || answer?.id !== id;
  });
  for (const { id } of lost) forwarding.dropForwarders(name, id);
  return clients.forget(name, lost);
}

function describeOwner(name: string, owners: ExportOwners): ExportOwnerStatus {
  const owner = owners.getOwner(name);
  const epoch = owner?.number ?? null;
  if (!isOwned(owner)) return { name, state: 'unowned', host: null, epoch };
  return { name, state: owner.isConnected ? 'connected' : 'disconnected', host: owner.host, epoch };
}
