// Freezes what the fixtures of test/integration/commands/released-formats.test.ts cannot contain: rare
// fields, and the messages between hosts. The expected values are those of version 1.0.0-rc.2,
// and never change.
import { parseServer, parseSettings, parseWriters } from '../../../core/control/transfers.ts';
import { parseRecord } from '../../../core/failover/witness.ts';
import { encodeSuperblock } from '../../../core/mirror/format/superblock.ts';
import { CHECKPOINTS_QUERY, INFO, OPTION, REPLY } from '../../../core/nbd/proto.ts';
import { encodeOwner, encodeWriter } from '../../../core/nbd/writer.ts';
import { encodeHeader } from '../../../core/snapshot/header.ts';
import {
  decodeAnswer,
  decodeRequest,
  encodeMessage,
} from '../../../daemon/devices/peers/messages.ts';
import { legLabelSchema, volumeSchema } from '../../../kubernetes/api/resources.ts';
import { hashBytes } from '../../support/formats/fixture.ts';
import { makeLegEntry, makeSuperblock, makeUpdateId } from '../mirror/superblock-builders.ts';
import { joinPeers } from '../../support/process/peers.ts';
import { createTempDir } from '../../support/util/temp-dir.ts';

const keyDir = createTempDir();
const [ID, ACTIVATION] = ['0123456789abcdef', 'fedcba9876543210'];

it('encodes every field of a superblock as before', () => {
  const states = ['in-sync', 'resyncing', 'failed', 'missing', 'stale'] as const;
  const legs = states.map((state, slot) =>
    makeLegEntry(slot, state, {
      ...{ writeMostly: slot === 0, failedByHand: slot === 1, hasVote: slot === 2 },
      ...(slot === 3 && { needsScrub: true }),
      ...{ replaces: slot === 1 ? 4 : null, name: '/leg'.repeat(5 * slot) },
      ...{ errors: { read: 1, write: 2, flush: 3, resync: 4 }, clearedWhenLeft: 5 },
    }),
  );
  const superblock = makeSuperblock(1, {
    ...{ legs, lost: true, history: [makeUpdateId(2, 6)], originSectors: 512, blockBytes: 4096 },
    checksumCoveredSectors: 24,
    oldMetadata: { firstSector: 1008, sectors: 32 },
    badBlocks: [{ firstSector: 40, sectors: 16 }],
    scrub: {
      ...{ state: 'running', repair: { fromSlot: 4 }, region: 11, ranges: 12, doneAtMs: 13_000 },
      ...{ mismatchedSectors: 14, repairedSectors: 15, unreadableSectors: 16 },
      ...{ holeSectors: 17, differedBefore: 18 },
    },
  });
  const bytes = new Uint8Array(8192);
  encodeSuperblock(superblock, bytes, 0);
  expect(hashBytes(bytes)).toBe('e8d647bbfb84d354699850c0630b146bdfcb12c2ba4b22f87a6cb39cd7316711');
});

it('encodes every field of a snapshot header as before', () => {
  const id = '00000000-0000-4000-8000-000000000001';
  const causes = [null, 'store-full', 'store-damaged', 'store-io-error'] as const;
  const bookmark = {
    id,
    kind: 'bookmark',
    name: 'n',
    label: 'l',
    era: 1,
    sectors: 2,
    timeMs: 3,
  } as const;
  const bytes = new Uint8Array(4096);
  encodeHeader(
    {
      ...{ sequence: 4, owner: 5, chunkSectors: 8, endSector: 9, limitSectors: 10 },
      ...{ originSectors: 11, maxOriginSectors: 12, formerOriginSectors: 13 },
      checkpoints: causes.map((dropCause) => ({ ...bookmark, isHeld: false, dropCause })),
      intent: { kind: 'incoming', snapshotId: id, progress: [{ endSector: 14, checkpointId: id }] },
    },
    bytes,
  );
  expect(hashBytes(bytes)).toBe('744cc015461c82e63fc3add7d1e561801a008a10db39b703fae2049ffff9acf2');
});

it('keeps the numbers and the payloads of the NBD extensions', () => {
  expect(OPTION).toMatchObject({ WRITER: 0x444d494f, HANDOVER: 0x444d484f });
  expect(INFO).toMatchObject({ OWNER: 0x444d, SESSION: 0x444e });
  expect(REPLY).toMatchObject({
    HANDOVER: 0x444d04,
    ERR_TAKEN_OVER: 0x80444d01,
    ERR_NOT_YET: 0x80444d02,
    ERR_DUPLICATE_WRITER: 0x80444d03,
    ERR_FENCED: 0x80444d04,
  });
  const writer = { id: ID, activation: ACTIVATION, number: 7, host: 'a' };
  const encode = (intent: number) =>
    `\0\0\0\0\0\0\0\x07${ID}a\0${String.fromCharCode(intent)}${ACTIVATION}`;
  const intents = ['inspect', 'check', 'claim', 'reconnect', 'release', 'fence'] as const;
  for (const [code, intent] of intents.entries())
    expect(Buffer.from(encodeWriter({ ...writer, intent })).toString()).toBe(encode(code));
  const owner = encodeOwner({ ...writer, isConnected: true, isReleased: false });
  expect(Buffer.from(owner).toString()).toBe(`\x01${encode(2)}`);
});

it('understands the description of a snapshot that it replicates', () => {
  const fields = ' block-size=4096 verify-reads=false writers=2 server=a,b future=1';
  expect(CHECKPOINTS_QUERY).toBe('x-dmiod:checkpoints');
  expect(parseSettings(fields)).toEqual({ blockBytes: 4096, options: { verifyReads: false } });
  expect([parseWriters(fields), parseServer(fields)]).toEqual([2, ['a', 'b']]);
});

describe('the formats of optional features', () => {
  it('marks a leg that may hold former content with the flag 32', () => {
    const legs = [makeLegEntry(0, 'in-sync'), makeLegEntry(1, 'resyncing')];
    const encode = (extra: object): Uint8Array => {
      const bytes = new Uint8Array(8192);
      const changed = legs.map((leg) => (leg.slot === 1 ? { ...leg, ...extra } : leg));
      encodeSuperblock(makeSuperblock(1, { legs: changed }), bytes, 0);
      return bytes;
    };
    const flagsOffset = 512 + 120 + 18;
    expect([encode({})[flagsOffset], encode({ hasForeignData: true })[flagsOffset]]).toEqual([
      0, 32,
    ]);
  });

  it('reads the record of a volume at the witness', () => {
    const record = {
      ...{ format: 1, primary: 'a', epoch: 2, inSync: ['peer://a/data.leg'], serial: 3 },
      ...{ seal: '4/5', witnessRuns: ['w'], hostRuns: { a: 'r' } },
    };
    expect(parseRecord(JSON.stringify(record))).toEqual(record);
  });

  it('reads the copies of Kubernetes objects in the label of a leg', () => {
    const metadata = { labels: { app: 'db' }, annotations: { note: 'n' } };
    const claim = { ...metadata, storage: '1Gi', dataSourceRef: { name: 's' } };
    const spec = {
      ...{ sizeBytes: 1, legCount: 1, legs: [], failover: 'manual', verifyReads: true },
      copies: { persistentVolume: metadata, claim, namespace: metadata },
    };
    const label = { volume: 'v', id: 'l', epoch: 1, generation: 2, inSync: ['l'], spec };
    expect(legLabelSchema.parse(label)).toMatchObject(label);
  });
});

describe('next to a later version', () => {
  it('refuses an unknown request of a peer by name', () => {
    const message = encodeMessage({ to: 'a', request: { action: 'rebalance' } });
    expect(() => decodeRequest('data', message)).toThrow('does not know the request "rebalance"');
  });

  it('keeps forwarding to a peer that has new keys and new kinds of incidents', () => {
    joinPeers(keyDir);
    const state = {
      ...{ role: 'serve', id: ID, host: 'a', epoch: 1, mirrorUuid: 'm', writers: [], legs: [] },
      ...{ sizeBytes: 4096, blockBytes: 512, exclusive: false, options: {}, future: true },
      idleToken: 't',
      transfers: [{ kind: 'future' }],
      incidents: { sinceMs: 0, incidents: [{ kind: 'future', leg: null, message: '' }] },
    };
    const answer = decodeAnswer('a', 'open', encodeMessage({ result: { state } }));
    expect(answer).toMatchObject({ state: { role: 'serve', sizeBytes: 4096 } });
  });

  it('keeps the new fields of a DmiodVolume', () => {
    const spec = { sizeBytes: 1, legCount: 1, legs: [], failover: 'manual', verifyReads: true };
    const volume = { metadata: { name: 'v' }, spec: { ...spec, future: 1 }, status: { future: 2 } };
    expect(volumeSchema.parse(volume)).toMatchObject(volume);
  });
});
