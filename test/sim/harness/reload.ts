import { ERRNO } from '../../../core/base/errno.ts';
import type { MirrorRecord } from '../../../core/mirror/superblock/update.ts';
import { at } from '../util/at.ts';
import { isBlindStart, watchRecords, withLog, withSites } from './startup.ts';
import { diskOf } from '../util/disk-index.ts';
import { SimFailure } from './failure.ts';
import { adoptLength, growFrozen } from './grow.ts';
import { membersOf, type NativeBegin, type NativeLegs } from '../devices/native-legs.ts';
import type { World } from './simulation.ts';

/**
 * The next table of a suspended daemon has the same legs: what the record calls in sync stays so,
 * every other leg that is there joins again. 0, or an errno: nothing has changed. Clients go on
 * calling meanwhile, and a crash may come at any step: then `done` is never called.
 */
export function reload(world: World, done: (errno: number) => void): void {
  const { daemon, setFile, native } = world;
  if (native !== null) {
    reloadNative(world, native, done);
    return;
  }
  freeze(world, done, (frozen) => {
    const legs = frozen.legs.map((leg) => {
      const disk = diskOf(leg.path);
      const isThere = world.present[disk] === true && !at(world.disks, disk).isCut;
      const joins = leg.state !== 'in-sync' && isThere;
      return joins ? { ...leg, state: 'resyncing' as const } : leg;
    });
    const next = { ...frozen, generation: frozen.generation + 1, legs };
    setFile.replace(next, (errno) => {
      if (errno !== 0) {
        keepTable(world, () => done(errno));
        return;
      }
      const parts = setFile.begin(world.disks, world.present);
      if (parts === null) throw new SimFailure('I10', 'no in-sync leg is available');
      world.say(() => `RELOAD ${parts.legs.map(({ state }) => state).join(' ')}`);
      setFile.open(daemon.loop);
      const start = withLog(world, parts);
      daemon.swap(withSites(world, start));
      world.noteMembers(start);
      done(0);
    });
  });
}

/** `frozen` gets what the set would have recorded; else `done` gets an errno, and the set goes on. */
function freeze(
  { daemon }: World,
  done: (errno: number) => void,
  frozen: (record: MirrorRecord) => void,
): void {
  daemon.freeze((record) => {
    if (typeof record === 'number') {
      done(record);
    } else if (daemon.set.hasLate()) {
      // What was given up on may still land: no other set may have the leg before.
      daemon.thaw();
      done(ERRNO.EBUSY);
    } else frozen(record);
  });
}

/** With the native log the legs themselves say what the next set is made of. */
function reloadNative(world: World, native: NativeLegs, done: (errno: number) => void): void {
  const { daemon } = world;
  freeze(world, done, () => {
    const here = world.disks.flatMap((_, i) => (world.present[i] === true ? [i] : []));
    for (const disk of here) if (world.isHeads()) native.readded.add(disk);
    const swap = (begun: NativeBegin): void => {
      const best = membersOf(native.decide(here), here);
      if (begun.kind === 'refused' || isBlindStart(world, begun.parts.legs, best)) {
        if (world.options.metaFaultEvery === 0)
          throw new SimFailure('I10', begun.kind === 'refused' ? begun.reason : 'blind');
        daemon.thaw();
        done(ERRNO.EIO);
        return;
      }
      const states = begun.parts.legs.map(({ state }) => state);
      world.say(() => `RELOAD ${states.join(' ')}`);
      adoptLength(world, begun);
      watchRecords(world, begun.parts.recorder);
      daemon.swap(begun.parts);
      world.noteMembers(begun.parts);
      done(0);
    };
    native.beginAgain(daemon.loop, here, (begun) => {
      if (world.options.grow === undefined) swap(begun);
      else growFrozen(world, begun, () => native.beginAgain(daemon.loop, here, swap));
    });
  });
}

/** The record may name the next table: no bio goes on before it names the live one again. */
function keepTable(world: World, done: () => void): void {
  world.setFile.keep((errno) => {
    if (errno !== 0) {
      keepTable(world, done);
      return;
    }
    world.daemon.thaw();
    done();
  });
}
