// The commands that change or check the legs of a mirror. `LegManager` runs the changes one at a time.
import { sectorsToBytes } from '../../../core/base/units.ts';
import type { CommandArgs, CommandResults } from '../../../core/control/commands.ts';
import { zeroSuperblock } from '../../devices/zero-superblock.ts';
import type { ZeroingStep } from '../../engine/running-device/rpc-bad-blocks.ts';
import { checkAbsolutePath } from './create.ts';
import type { Handlers, Call } from './handler.ts';
import { listSnapshots } from './snapshots.ts';
import { provideLeg } from './volumes.ts';

export const LEG_HANDLERS = {
  'leg-add': (args, call) => addLeg(args, null, call),
  'leg-replace': (args, call) => addLeg(args, args.old, call),
  'leg-fail': async ({ name, leg }, { device, signal }) => ({
    name,
    ...(await device.legManager.fail(leg, signal).finally(() => device.standings.report())),
  }),
  'leg-remove': async ({ name, leg }, { device, signal }) => ({
    name,
    ...(await device.legManager.remove(leg, signal)),
  }),
  'leg-re-add': async ({ name, leg, force = false, create = false }, { device, signal }) => ({
    name,
    ...(await device.legManager.reAdd(leg, force ? 'force' : 'operator', create, signal)),
  }),
  'zero-superblock': async ({ leg, force }, { manager, signal }) =>
    zeroSuperblock(leg, force, (await listSnapshots(manager, undefined, signal)).devices),
  'confirm-fenced': ({ legs = [], ifToken }, { device }) =>
    device.legManager.confirmFenced(legs, ifToken).finally(() => device.standings.report()),
  scrub: async (
    { name, action, repair = 'checksums', from, acceptDataLoss = false, anew = false },
    { device },
  ) => {
    const source = from === undefined ? null : await device.legManager.resolveLegName(from);
    const { scrub } = await device.runner.call('scrub', {
      action,
      repair,
      from: source,
      acceptDataLoss,
      anew,
    });
    return { name, scrub };
  },
  'zero-bad-blocks': async ({ name }, { device: { runner } }) => {
    let zeroedBytes = 0;
    for (let next: number | null = 0; next !== null;) {
      const args = { firstSector: next };
      const step: ZeroingStep = await runner
        .call('hold-clients', null)
        .then(() => runner.call('zero-bad-blocks', args))
        .finally(() => runner.call('release-clients', null));
      zeroedBytes += sectorsToBytes(step.zeroedSectors);
      next = step.nextSector;
    }
    return { name, zeroedBytes };
  },
  resync: async ({ name, action }, { device }) => {
    const { scrub: _, ...answer } = await device.runner.call('resync', { action });
    return { name, ...answer };
  },
} satisfies Partial<Handlers>;

async function addLeg(
  { name, leg, writeMostly = false, force = false, create = false }: CommandArgs<'leg-add'>,
  replaces: string | null,
  { device, signal }: Call<'leg-add'>,
): Promise<CommandResults['leg-add']> {
  checkAbsolutePath(leg);
  const options = { writeMostly, force, create, replaces, prepare: () => provideLeg(device, leg) };
  return { name, ...(await device.legManager.add(leg, options, signal)) };
}
