/**
 * The steps of the failover protocol on which safety depends. README.md states the rules and explains
 * why no acknowledged write is lost. The protocol has two stores: the Kubernetes API
 * (kubernetes/rules/protocol.ts), and the witness of `[peers]` (witness.ts).
 *
 * The functions reach the store and the mirror only through `Ports`, so that the simulator runs the same
 * code as the product. Any call of a port can fail and still take effect later. After an error, the
 * caller must therefore start the function again, and never repeat a single step.
 */
import type { CommandArgs } from '../control/commands.ts';
import type { DeviceStatus, LegStatus } from '../control/status.ts';

/** The fields that every store keeps for a volume. */
interface FailoverRecord {
  /** The host that may run the mirror. */
  readonly primary: string;
  /** The writer epoch with which `primary` claims the legs. */
  readonly epoch: number;
  /** The listed legs, from which a mirror may continue without the others. */
  readonly inSync: string[];
}

/** A store's object for one volume. */
export interface Entry {
  readonly status: FailoverRecord;
}

export interface Mirror extends Pick<DeviceStatus, 'epoch' | 'waitsFor' | 'legStatesToken'> {
  readonly legs: readonly Pick<LegStatus, 'leg' | 'state' | 'repairing'>[];
}

/** Returns the fields of the status to write, or undefined to write nothing. Can throw to refuse. */
export type StatusChange<E extends Entry> = (entry: E) => Partial<E['status']> | undefined;

export interface Ports<E extends Entry> {
  readonly node: string;
  /** Applies `change` to the freshly read entry by compare-and-swap, and returns the result. */
  update(change: StatusChange<E>): Promise<E>;
  readMirror(): Promise<Mirror | undefined>;
  /** Removes the local mirror, if there is one. */
  removeMirror(): Promise<void>;
  startMirror(entry: E, onPeerLoss: 'wait-for-fence' | 'continue'): Promise<void>;
  confirmFenced(args: Omit<CommandArgs<'confirm-fenced'>, 'name'>): Promise<void>;
}

/** What differs between the stores. */
export interface StoreRules<E extends Entry> {
  /** Returns the names under which the record may list these in-sync legs of the mirror. */
  toListable(entry: E, legs: readonly string[]): string[];
  /** Returns further fields for a write that lists these legs. */
  onListed(entry: E, inSync: readonly string[]): Partial<E['status']>;
  /** Returns the error for a host that is no longer the primary. */
  createDeposedError(entry: E): Error;
  /** Returns the error for a mirror that has no listed leg. */
  createBlockedError(entry: E): Error;
}

/** Returns true if the record names this node, and the epoch with which its mirror was started. */
export function isPrimary({ status }: Entry, node: string, epoch: number | null): boolean {
  return status.primary === node && status.epoch === epoch;
}

/** Returns true if the mirror's superblocks list the leg as in sync, whichever state is displayed. */
export function isInSync({ state, repairing }: Mirror['legs'][number]): boolean {
  return state === 'in-sync' || repairing === true;
}

/** The protocol for one kind of store. The object has no state. */
export class FailoverProtocol<E extends Entry> {
  private readonly rules: StoreRules<E>;

  constructor(rules: StoreRules<E>) {
    this.rules = rules;
  }

  /**
   * Makes this node the primary with a new epoch, and starts the mirror (rules 1 and 2).
   * @param minEpoch the time, which keeps takeovers working after a restore of etcd
   * @param prepare refuses by throwing, or returns further fields for the same write
   */
  async takeOver(ports: Ports<E>, minEpoch: number, prepare: StatusChange<E>): Promise<E> {
    await ports.removeMirror();
    const entry = await ports.update((current) => {
      const epoch = Math.max(current.status.epoch + 1, minEpoch);
      const fields: Partial<E['status']> = prepare(current) ?? {};
      return { ...fields, primary: ports.node, epoch };
    });
    await ports.startMirror(entry, 'wait-for-fence');
    return entry;
  }

  /** Applies `change` only if this node is still the primary with `epoch`. */
  updateAsPrimary(ports: Ports<E>, epoch: number | null, change: StatusChange<E>): Promise<E> {
    return ports.update((entry) => {
      if (isPrimary(entry, ports.node, epoch)) return change(entry);
      throw this.rules.createDeposedError(entry);
    });
  }

  /** Returns the in-sync legs of the mirror that may be listed, in sorted order. */
  getListableLegs(entry: E, mirror: Mirror): string[] {
    const legs = mirror.legs.filter(isInSync).map(({ leg }) => leg);
    return this.rules.toListable(entry, legs).sort();
  }

  /** Returns true if the mirror has no leg to list, or waits for a leg and has no listed one. */
  isBlocked(entry: E, mirror: Mirror): boolean {
    return !this.getListableLegs(entry, mirror).some(
      (id) => mirror.waitsFor.length === 0 || entry.status.inSync.includes(id),
    );
  }

  /**
   * Lists the mirror's in-sync legs, and only then lets the mirror continue without the legs that it
   * waits for (rule 3). The caller must not start a second run while one is in progress.
   *
   * The list is written even if it is unchanged, because that makes any abandoned write fail. For
   * example, a request that lists B after its resync times out, and B is lost again. If the caller
   * confirmed the loss without a write, the request could still arrive and list the stale leg.
   */
  async recordLegs(ports: Ports<E>): Promise<void> {
    const mirror = await ports.readMirror();
    if (mirror === undefined || mirror.legStatesToken === null) return;
    await this.updateAsPrimary(ports, mirror.epoch, (entry) => {
      if (this.isBlocked(entry, mirror)) throw this.rules.createBlockedError(entry);
      const inSync = this.getListableLegs(entry, mirror);
      return { ...this.rules.onListed(entry, inSync), inSync };
    });
    if (mirror.waitsFor.length === 0) return;
    await ports.confirmFenced({ legs: [...mirror.waitsFor], ifToken: mirror.legStatesToken });
  }
}
