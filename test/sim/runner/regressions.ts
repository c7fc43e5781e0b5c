// Lists the simulator seeds that once exposed a bug. sim.test.ts runs all of them.

import type { KindName } from './kinds.ts';

/**
 * Maps a scenario kind and a seed to the checker that failed (see core/mirror/invariants.md) and a
 * description of the bug, which has since been fixed.
 *
 * A seed reproduces its scenario only while the random choices in harness/options.ts stay the same.
 * After changing those, find new seeds on the commit before each fix.
 */
export const REGRESSIONS: Partial<Record<KindName, Readonly<Record<number, string>>>> = {
  core: {
    '11': 'I5: after a crash a read from leg A is not what leg B alone shows',
    '13': 'I4: every member has failed a flush and lost what it shows, and the next flush goes well',
    '21': 'I8: two legs with bad sectors in one region are never healed',
    '245': 'I10: EIO for a range though each sector of it can be read from a leg',
    '258': 'I4: as 13, and legs were made equal to one that does not keep it',
    '263': 'I5: a DISCARD that one leg did not support is read as done, then undone',
    '504': 'I2: as 11 seen by a client: a crash, a read, A leaves, an older read',
    '564': 'I5: WRITE_ZEROES one leg did not support is read as done, then undone',
    '636': 'I6: as 504: two reads after one crash, two values',
    '780': 'I4: as 13, on the only member',
    '857': 'I4: a value read and flushed after a power cut is on one leg only',
    '1479': 'I6: a second power cut shows what a read after the first ruled out',
    '2364': 'I4: as 13, where the daemon was killed in between: the next one knows nothing of it',
    '503453': 'I4: of two flushes side by side one fails, and the other forgets what that has lost',
    '2004323':
      'I5: a record that says clean fails and is durable all the same; writes go out behind it',
    '60026999':
      'I5: a daemon is killed while it settles a region, and a power cut brings back what it wrote over',
    '70064256':
      'liveness: two regions that the last member cannot keep spoil each other, and are written without end',
  },
  native: {
    '264':
      'I4: every member has failed a flush and lost what it shows, and the next flush goes well',
    '498': 'I9: what a write with FUA lost on the last member waits for some other reason to heal',
    '694': 'I18: the look at late requests arms a second timer, and forgets the first',
    '1071': 'liveness: the cleaner flushes for ever what it cannot',
    '1211': 'I10: both superblocks of the only member lost at a power cut',
    '1904': 'D3: as 264, where the daemon was killed in between: the next one knows nothing of it',
    '5000438':
      'liveness: the cleaner flushes, and fails, while what was lost is written once more, and spoils that',
    '45000014':
      'I10: a client is taken for told when its write has failed, and has not heard: a loss in between tells it twice',
    '45000816':
      'D8: a client that hears "not supported" of a WRITE_ZEROES with FUA counts as told of a loss',
    '50024185':
      'I10: the last member fails to take a superblock after another one has joined: told as a loss',
    '70414146':
      'I5: what a leg lacks is written for a life of it that has ended, and counts for the next one',
  },
  'native-meta': {
    '5': 'I10: the second attempt at a superblock reached no member, the first did: refused',
    '305': 'liveness: the cleaner flushes at each turn while a map write is stuck',
    '511': 'D2: a request is acknowledged after a superblock update that failed on a second leg',
    '540': 'D3: data goes out on a mark that a leg which is leaving, and may be believed, has not',
    '7123317': 'I10: as 80007038, where the leg that knew it has been away for as long by now',
    '8406094':
      'I10: four superblocks one after the other, each on one leg only: a later one had found the leg of an earlier',
    '30103797': 'I10: a leg that was put back, and away for 14 starts, is a split brain',
    '60007838':
      'liveness: a leg that is filled cannot be admitted, and is tried again at once, without end',
    '70056565':
      'I13: a leg that was filled, and took no superblock, is put back, and nothing on it tells',
    '70092501':
      'I8: two legs fail the second copy: the record that the first asks for takes the error bits of the other',
    '70327061':
      'I10: two superblocks one after the other, each on one leg only: no member is found',
    '80007038':
      'I10: a leg that has been away for more runs than a superblock keeps is a side of a split brain',
  },
  'native-legs': {
    '141': 'I10: a leg whose adding was cut short is a split brain',
    '1346': 'I10: a superblock nothing ever stood on is a split brain',
    '1967': 'I8: a leg being removed loses its lack bits before that is durable',
    '2164': 'I10: a leg removed while it was away is a split brain',
    '5001251':
      'I10: a member that does not know WRITE_ZEROES counts as one that failed to make it durable',
    '30028737': 'legs: a superblock counts as durable on who became a member after it was written',
    '30054963':
      'I9: an attempt that came to a removed leg alone, and names a removed member, is a split brain',
    '70482471':
      'I8: as native-meta 70056565, and a region that it was filled with is not called lacking',
  },
  'native-meta-legs': {
    '5001140': 'I4: a flush goes well on a leg whose failed FUA the set has yet to hear of',
    '5001738':
      'D3: what was prepared for a leg before it was added again makes a member of it after',
    '6000087':
      'I10: a flush beside a FUA that failed is taken for proof that what was found is durable',
    '7000148': 'I10: as native-legs 30054963 with the first superblock of a run',
    '30028485':
      'I9: a leg that is out by its own word, of a forgotten run of removed members, is a split brain',
    '50025388': 'I10: as native 50024185, seen by a WRITE with FUA',
    '60071916':
      'liveness: nobody can write the map, so what was lost is written again, and the map, without end',
    '60119148':
      'I8: a map write fails, and the next one says nothing of what a leg lacks: put back, it is not found out',
    '70286700':
      'I5: the second copy of a superblock goes to a leg that was added again since, and says that it lacks nothing',
  },
  remote: {
    '580': 'I2: a leg that has failed a FLUSH is read while the FLUSH goes on at another leg',
    '693':
      'I10: a leg is given up on and ends before the record is durable: its READ is not asked again',
    '900018':
      'I4: of two FLUSHes on one connection the first fails and loses what the second calls kept, and is heard last',
    '5000552':
      'I2: a server loses what an earlier daemon had written, and is back as if nothing had been cached',
    '5000751':
      'D8: a client is told of a loss by a write that ends after a FLUSH of its own went well',
    '45000729':
      'liveness: the last member cannot keep a region that only it can read: it is copied again at once, for ever',
    '60037928':
      'I4: a FLUSH fails and loses a write with FUA, of which a later one on another connection says it is kept',
    '70032017':
      'I4: a FLUSH of the device itself fails, and with it goes what a write with FUA had brought just then',
  },
  'remote-swaps': {
    '50014655':
      'I5: a server loses power unnoticed, and its next process vouches for it on a second connection',
    '60052671':
      'I5: a small server comes back empty while all is being written that it could be known by',
  },
  cut: {
    '84': 'I8: a leg that has become shorter, as a write has found, is filled by what it has missed alone',
    '30003106':
      'I8: a leg that is told to be out before its write ends with ENXIO is filled by a delta',
    '30015289': 'I8: as 30003106, and nothing was marked as lacking',
  },
  'only-leg': {
    '192':
      'I4: a write with FUA finds no room and leaves a part in the cache; a FLUSH that fails loses it, and the next goes well',
  },
  'native-grow': {
    '91005315':
      'I5: a leg that was being filled is put back to a day long ago, when it was the member',
    '95000995': 'D3: (the judge) the map of a leg is looked for where it was before the set grew',
    '98000485':
      'I4: a leg that alone had grown is filled, the set grows after all, and shows where its metadata was',
  },
  clients: {
    '30123700':
      'I4: a leg that was put back to a day when it was being filled lacks what is dirty alone',
    '30137110':
      'I10: a life whose first superblock did not come to all legs is a side of a split brain',
    '70226157':
      'I14: who lost his memory to a stuck leg holds a lock, and waits behind one who waits for memory of one who waits for the lock',
  },
  'stuck-clients': {
    '25': 'liveness: a READ of more than half of the arena, given up on at a stuck leg, waits for ever for memory that it keeps from coming back itself',
  },
};
