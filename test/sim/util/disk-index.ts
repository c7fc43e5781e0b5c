const INDEX_CACHE = new Map<string, number>();

/** Legs are named after their disks: the place of `leg3` in `world.disks` is 3. */
export function getDiskIndex(name: string): number {
  const cached = INDEX_CACHE.get(name);
  if (cached !== undefined) return cached;
  const disk = Number(name.slice('leg'.length));
  INDEX_CACHE.set(name, disk);
  return disk;
}
