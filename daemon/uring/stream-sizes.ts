import { SIZE } from '../../core/nbd/proto.ts';

/** How much of a client's a stream takes, keeps and gives at a time. */

/** Bytes taken from a socket in one gulp: many small requests, or a large payload's beginning. */
export const RECV_BUFFER_BYTES = 256 * 1024;
/** From this on the rest of a payload is received straight into its slot. */
export const MIN_DIRECT_RECV_BYTES = 16 * 1024;
/** Longer payloads come in parts: a client that sends slowly is seen to move. */
export const MAX_PAYLOAD_RECV_BYTES = 1024 * 1024;
/** Bytes one stream takes in one turn before others have theirs. */
export const QUANTUM_BYTES = 512 * 1024;
/** Requests one stream begins in one turn while others wait for theirs. */
export const QUANTUM_REQUESTS = 8;
/** Who sends no more than two requests at a time is served at once, however many others wait for their turn. */
export const LOW_DEPTH_BYTES = 2 * SIZE.REQUEST;
/** Of those who wait, so many have their part of one turn. What a client with one request waits for is one turn. */
export const STREAMS_PER_ITERATION = 2;
/** A reply this short may leave together with the next receive: it is copied for that. */
export const MAX_LINKED_REPLY_BYTES = 4096;
/** On its way to the client; the kernel counts its own part, so it doubles this. */
export const SEND_BUFFER_BYTES = 320 * 1024;
