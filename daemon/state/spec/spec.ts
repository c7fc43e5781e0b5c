/**
 * Defines `DeviceSpec`, which says what a device consists of. A spec is plain data, so that the device
 * record can store it and an I/O thread can receive it.
 */

export type DeviceSpec = MirrorSpec | LinearSpec | ForwardSpec;

export interface MirrorSpec {
  readonly kind: 'mirror';
  /** The size of the mirror, including a snapshot store. */
  readonly sectors: number;
  readonly regionSectors: number;
  readonly legs: readonly string[];
  /**
   * Tells the code that creates or grows the mirror where the snapshot store begins. No
   * other code reads this field, because afterward the superblock is authoritative.
   */
  readonly originSectors?: number;
}

/** A device that exports the first `sectors` of one leg. */
export interface LinearSpec {
  readonly kind: 'linear';
  readonly sectors: number;
  readonly legs: readonly [string];
}

/** A device that forwards its clients to the host in `DeviceDefinition.forward`. */
interface ForwardSpec {
  readonly kind: 'forward';
  readonly sectors: number;
  readonly legs: readonly [];
}

export function createLinearSpec(path: string, sectors: number): LinearSpec {
  return { kind: 'linear', sectors, legs: [path] };
}

export function createForwardSpec(sectors: number): ForwardSpec {
  return { kind: 'forward', sectors, legs: [] };
}

/** Returns the spec with the legs of a mirror replaced. Returns any other spec unchanged. */
export function withLegs(spec: DeviceSpec, legs: readonly { readonly path: string }[]): DeviceSpec {
  return spec.kind === 'mirror' ? { ...spec, legs: legs.map(({ path }) => path) } : spec;
}
