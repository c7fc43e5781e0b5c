// Lists the simulator seeds that once exposed a bug. sim.test.ts runs all of them.
//
// The descriptions use these terms:
//
// - update: one write of the leg states to the superblocks. Each leg has two superblock copies.
// - incarnation: one activation of the mirror. A superblock keeps a history of the recent ones.
// - assembly: reading the superblocks at startup to decide which legs are in sync ("trusted").
// - loss: unflushed data that a failed flush may have dropped. Clients learn of it through a
//   writeback error.
// - rollback: restoring a leg from an older image.
// - bitmap cleaner: the background task that clears dirty bits.
// - arena: the NBD server's pool of request buffers.

import type { KindName } from './kinds.ts';

/**
 * Maps a scenario kind (a family of runs, as in `--kind`) and a seed to the checker that failed
 * (see core/mirror/invariants.md) and a description of the bug, which has since been fixed.
 *
 * A seed reproduces its scenario only while the random choices in harness/options.ts stay the same.
 * After changing those, find new seeds on the commit before each fix.
 */
export const REGRESSIONS: Partial<Record<KindName, Readonly<Record<number, string>>>> = {
  native: {
    '11': 'I5: after a crash, a read from leg A differs from what leg B alone would return',
    '13': 'I4: a flush fails on every in-sync leg and loses data, but the next flush succeeds',
    '21': 'I8: two legs with bad sectors in the same region are never repaired',
    '245': 'I10: a read fails with EIO although each of its sectors is readable on some leg',
    '258':
      'I4: like seed 13, and the legs are resynced from a leg that has not stored the data durably',
    '263':
      'I5: a read sees a DISCARD that one leg did not support, and the DISCARD is later undone',
    '504': 'I2: like seed 11, but visible to a client, which reads older data after leg A fails',
    '564':
      'I5: a read sees a WRITE_ZEROES that one leg did not support, and the zeroing is later undone',
    '636': 'I6: like seed 504, with two reads after one crash returning different values',
    '780': 'I4: like seed 13, with a single in-sync leg',
    '857': 'I4: a value that was read and flushed after a power cut is on only one leg',
    '1479':
      'I6: a second power cut brings back a value that a read after the first one had ruled out',
    '2364':
      'I4: like seed 13, but the daemon is killed in between and the next one is unaware of the loss',
    '503453':
      'I4: one of two concurrent flushes fails, and the other clears the record of the lost regions',
    '2004323':
      'I5: an update that marks the mirror clean fails but is durable anyway, and writes continue',
    '60026999':
      'I5: the daemon is killed during a resync, and a power cut restores the overwritten data',
    '70064256':
      'liveness: two regions that the last in-sync leg cannot store invalidate each other and are rewritten forever',
    '264': 'I4: a flush fails on every in-sync leg and loses data, but the next flush succeeds',
    '498':
      'I9: data that a failed FUA write lost on the last in-sync leg does not trigger a resync',
    '694': 'I18: the timeout monitor arms a second timer and leaks the first',
    '1071': 'liveness: the bitmap cleaner retries a failing flush forever',
    '1211': 'I10: a power cut destroys both superblock copies of the only in-sync leg',
    '1904':
      'D3: like seed 264, but the daemon is killed in between and the next one is unaware of the loss',
    '5000438':
      'liveness: a failing flush of the bitmap cleaner keeps invalidating the rewrite of lost data',
    '45000014':
      'I10: a writeback error is consumed before the failed write completes, so a loss in between is reported twice',
    '45000816': 'D8: EOPNOTSUPP for a WRITE_ZEROES with FUA counts as reporting a writeback error',
    '50024185':
      'I10: a failed superblock write on the formerly last in-sync leg is reported as a loss, ' +
      'although another leg is now in sync',
    '70414146':
      'I5: an out-of-sync bitmap that was written before a leg was re-added still counts afterward',
  },
  'native-meta': {
    '9708651':
      'I10: a flush that hangs on the only in-sync leg fails although another leg was promoted meanwhile',
    '5': 'I10: assembly is refused after only the first of two attempts at an update reached an in-sync leg',
    '305': 'liveness: the bitmap cleaner flushes on every pass while a bitmap write is stalled',
    '511': 'D2: a request is acknowledged after a superblock update that failed on a second leg',
    '540':
      'D3: data is written although a leg that is being ejected, and may still be trusted, ' +
      'does not have the dirty bit',
    '7123317':
      'I10: like seed 80007038, but the leg that knew the missing history has been absent for just as long',
    '8406094':
      'I10: four consecutive updates each reach only one leg, and a later update had found the ' +
      'leg of an earlier one',
    '30103797':
      'I10: a leg that was rolled back and then absent for 14 starts is mistaken for a split brain',
    '60007838':
      'liveness: the promotion of a resynced leg fails and is retried immediately, forever',
    '70056565':
      'I13: the rollback of a leg that was resynced but stored no superblock goes undetected',
    '70092501':
      'I8: the second superblock copy fails on two legs, and the update for the first failure ' +
      'takes over the error bits of the other',
    '70327061':
      'I10: two consecutive updates each reach only one leg, and assembly finds no in-sync leg',
    '80007038':
      'I10: a leg that was absent for longer than the superblock history reaches is mistaken for a split brain',
  },
  'native-legs': {
    '141': 'I10: a leg whose addition was interrupted is mistaken for a split brain',
    '1346': 'I10: a superblock on which no acknowledgment depended is mistaken for a split brain',
    '1967': 'I8: a leg loses its out-of-sync bitmap before its removal is durable',
    '2164': 'I10: a leg that was removed while absent is mistaken for a split brain',
    '5001251':
      'I10: an in-sync leg that does not support WRITE_ZEROES is treated as having failed to make it durable',
    '30028737':
      'legs: an update counts as durable on a leg that became in-sync only after the update was written',
    '30054963':
      'I9: an update that reached only a removed leg, and lists a removed leg as in-sync, is ' +
      'mistaken for a split brain',
    '70482471':
      'I8: like native-meta seed 70056565, and a resynced region is not marked as out of sync after the rollback',
    '1500008850':
      'I10: the checker itself counts a reply to one loss as the report of a second loss',
  },
  'native-meta-legs': {
    '5001140':
      'I4: a flush succeeds on a leg whose failed FUA write the mirror has not handled yet',
    '5001738':
      'D3: an update that was prepared before a leg was re-added marks the leg as in-sync afterward',
    '6000087':
      'I10: a flush that is concurrent with a failed FUA write is taken as proof that the data ' +
      'found at startup is durable',
    '7000148': 'I10: like native-legs seed 30054963, with the first update of an incarnation',
    '30028485':
      'I9: a leg that lists itself as inactive, from a forgotten incarnation of removed legs, ' +
      'is mistaken for a split brain',
    '50025388': 'I10: like native seed 50024185, but reported to a FUA write',
    '60071916':
      'liveness: no leg can store the bitmap, so lost data and the bitmap are rewritten forever',
    '60119148':
      'I8: the bitmap write after a failed one omits the out-of-sync regions of a leg, so its ' +
      'rollback goes undetected',
    '70286700':
      'I5: the second superblock copy goes to a leg that was re-added in between, and declares the leg up to date',
  },
  remote: {
    '9200996':
      'failure-notice: a leg that is failed manually just after its re-add still counts as unreachable, and gets no notice',
    '580':
      'I2: a leg that failed a FLUSH is read while the FLUSH is still in flight on another leg',
    '693':
      'I10: a READ is not retried if it times out and then completes before the leg failure is durable',
    '900018':
      'I4: the first of two FLUSHes on a connection fails and loses data, but its reply ' +
      'arrives after the second succeeds',
    '5000552':
      'I2: a server loses the cached writes of a previous daemon, and is trusted again as if ' +
      'nothing had been cached',
    '5000751':
      'D8: a writeback error goes to a write that completes after a FLUSH of the same client has succeeded',
    '45000729':
      'liveness: the last in-sync leg cannot store a region that only it can read, and the copy is retried forever',
    '60037928':
      'I4: a failed FLUSH loses a FUA write, which a later FLUSH on another connection reports as durable',
    '70032017':
      'I4: a FLUSH that the remote device issued itself fails and loses a concurrent FUA write',
  },
  'remote-swaps': {
    '50014655':
      'I5: a server loses power unnoticed, and a second connection to its new process is taken ' +
      'as proof that no data was lost',
    '60052671':
      'I5: a small server returns empty while all the blocks that could identify it are being written',
  },
  cut: {
    '84': 'I8: a leg whose truncation was detected by a write gets only a bitmap resync',
    '30003106':
      'I8: a truncated leg that is ejected before its write fails with SECTORS_MISSING gets only a bitmap resync',
    '30015289': 'I8: like seed 30003106, with no region marked as out of sync',
  },
  'only-leg': {
    '192':
      'I4: a FUA write runs out of space and leaves data in the cache, a failed FLUSH loses ' +
      'that data, and the next FLUSH succeeds',
  },
  'native-grow': {
    '91005315':
      'I5: a resyncing leg is rolled back to a much older image, in which it was the in-sync leg',
    '95000995':
      'D3: the checker itself looks for the bitmap of a leg at its location before the grow',
    '98000485':
      'I4: a leg that had grown alone is resynced, and exposes its old metadata when the mirror grows later',
  },
  clients: {
    '30123700':
      'I4: a leg that was rolled back to an image taken during its resync gets only the dirty regions resynced',
    '30137110':
      'I10: an incarnation whose first update did not reach all legs is mistaken for a split brain',
    '70226157':
      'I14: a request that holds a lock and needs a new buffer queues behind a request whose ' +
      'memory depends on that lock',
  },
  'native-sums': {
    '149':
      'I23: a leg is resynced because two crashes have left it with another interrupted update',
    '7100098': 'I23: a plain leg counts as modified after a crash during its re-add',
    '239': 'S3: a second leg gets a zeroed checksum area although the first has checksums already',
    '585139192':
      'S3: a power cut during the scan leaves a checksum on only some legs, and the next scan skips the block',
    '710000455':
      'liveness: a promotion repeats the checksum backfill without a pause while every flush fails',
    '1400001340':
      'liveness: the same loop, for a leg that fails every flush but holds the only copy of a region',
    '89763871':
      'I10: the checker itself expects a copy of a block that was lost while the anchor was resyncing',
    '998': 'I5: the checker itself expects a recovered bad block on all legs before its repair',
  },
  snapshots: {
    '81235138':
      'rollback: the model itself requires an unflushed write beyond the end of the snapshot to ' +
      'survive a power cut during the rollback',
  },
  'stuck-clients': {
    '25':
      'liveness: a READ of more than half the arena times out, and then waits forever for ' +
      'memory that it keeps pinned itself',
  },
  'sync-outage': {
    '98': 'S1: a checksum write that fails at the end of an outage leaves the last leg without checksums',
  },
};
