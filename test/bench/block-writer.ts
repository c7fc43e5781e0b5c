// The load generator for what fio cannot measure. It writes exactly the given blocks, and it times a
// write together with the FLUSH that follows.
import { randomFillSync } from 'node:crypto';

import { COMMAND } from '../../core/nbd/proto.ts';
import { encodeRequest } from '../support/nbd/messages.ts';
import { RawClient } from '../support/nbd/raw-client.ts';

export const BLOCK_BYTES = 4096;
/** The number of writes in flight. */
export const DEPTH = 32;

const PAYLOAD = randomFillSync(Buffer.alloc(BLOCK_BYTES));

/** Returns the first `count` multiples of `strideBytes`, starting with 0, in random order. */
export function shuffleOffsets(count: number, strideBytes: number): number[] {
  return Array.from({ length: count }, (_, i) => ({ offset: i * strideBytes, key: Math.random() }))
    .sort((a, b) => a.key - b.key)
    .map(({ offset }) => offset);
}

/**
 * Writes one block at each of the byte offsets, over a new connection to the Unix socket `path`.
 * Returns the writes per second.
 * @throws Error if a write fails.
 */
export async function writeBlocks(
  path: string,
  exportName: string,
  offsets: readonly number[],
): Promise<number> {
  const client = await RawClient.open({ kind: 'unix', path }, exportName);
  const sendWrite = (cookie: number): void => {
    const offset = offsets[cookie];
    if (offset === undefined) return;
    const request = { type: COMMAND.WRITE, cookie, offset, length: BLOCK_BYTES };
    client.send(Buffer.concat([encodeRequest(request), PAYLOAD]));
  };
  const startMs = performance.now();
  for (let i = 0; i < DEPTH; i += 1) sendWrite(i);
  for (let completed = 0; completed < offsets.length; completed += 1) {
    const { error } = await client.readReply();
    if (error !== 0) throw new Error(`a write to ${path} failed with error ${error}`);
    sendWrite(DEPTH + completed);
  }
  const elapsedMs = performance.now() - startMs;
  client.socket.end(encodeRequest({ type: COMMAND.DISC }));
  return (1000 * offsets.length) / elapsedMs;
}

/** Returns the byte offset of a random block in the first `sizeBytes` of a device. */
export function pickRandomOffset(sizeBytes: number): number {
  return Math.floor((Math.random() * sizeBytes) / BLOCK_BYTES) * BLOCK_BYTES;
}

/**
 * Repeats a commit for `seconds`: writes a random block in the first `sizeBytes`, waits for the
 * reply, and then sends a FLUSH and waits again. Returns each commit's duration in microseconds.
 * @throws Error if a request fails.
 */
export async function timeCommits(
  path: string,
  exportName: string,
  sizeBytes: number,
  seconds: number,
): Promise<number[]> {
  const client = await RawClient.open({ kind: 'unix', path }, exportName);
  const exchange = async (request: Uint8Array): Promise<void> => {
    client.send(request);
    const { error } = await client.readReply();
    if (error !== 0) throw new Error(`a commit to ${path} failed with error ${error}`);
  };
  const durationsUs: number[] = [];
  const endMs = performance.now() + 1000 * seconds;
  for (let startMs = performance.now(); startMs < endMs; startMs = performance.now()) {
    const write = { type: COMMAND.WRITE, offset: pickRandomOffset(sizeBytes), length: BLOCK_BYTES };
    await exchange(Buffer.concat([encodeRequest(write), PAYLOAD]));
    await exchange(encodeRequest({ type: COMMAND.FLUSH }));
    durationsUs.push(1000 * (performance.now() - startMs));
  }
  client.socket.end(encodeRequest({ type: COMMAND.DISC }));
  return durationsUs;
}

/**
 * Flushes the export, so that its writeback does not slow down the next trial.
 * @throws Error if the flush fails.
 */
export async function flush(path: string, exportName: string): Promise<void> {
  const client = await RawClient.open({ kind: 'unix', path }, exportName);
  client.send(encodeRequest({ type: COMMAND.FLUSH }));
  const { error } = await client.readReply();
  if (error !== 0) throw new Error(`a flush of ${path} failed with error ${error}`);
  client.socket.end(encodeRequest({ type: COMMAND.DISC }));
}
