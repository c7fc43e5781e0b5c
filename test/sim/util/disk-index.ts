// Maps the name of a simulated leg to its disk.

const INDEX_CACHE = new Map<string, number>();

/** Returns the index of a leg's disk in `Simulation.disks`, for example 3 for `leg3`. */
export function getDiskIndex(name: string): number {
  const cached = INDEX_CACHE.get(name);
  if (cached !== undefined) return cached;
  const disk = Number(name.slice('leg'.length));
  INDEX_CACHE.set(name, disk);
  return disk;
}
