import { SIZE } from '../../core/nbd/proto.ts';

/**
 * Buffer sizes and fairness limits for streams. A stream (stream.ts) is the connection of one NBD
 * client, and an iteration is one pass of the event loop that serves all streams of a thread.
 */

/**
 * The size of a stream's receive buffer, which holds many small requests or the start of a large
 * payload.
 */
export const RECV_BUFFER_BYTES = 256 * 1024;
/**
 * If at least this much of a payload remains, it is received directly into the request's buffer.
 */
export const MIN_DIRECT_RECV_BYTES = 16 * 1024;
/**
 * The most payload that one receive asks for. The daemon sees a client's progress only when a
 * receive completes, so with larger receives it could mistake a slow sender for a stalled one.
 */
export const MAX_PAYLOAD_RECV_BYTES = 1024 * 1024;
/**
 * The number of payload bytes that a stream may receive synchronously before it yields to other
 * streams.
 */
export const QUANTUM_BYTES = 512 * 1024;
/**
 * The number of requests that a stream may start in one iteration while other streams are waiting.
 */
export const QUANTUM_REQUESTS = 8;
/**
 * If a receive returns at most this many bytes (two request headers), the client is served
 * immediately, even if other streams are waiting.
 */
export const LOW_DEPTH_BYTES = 2 * SIZE.REQUEST;
/**
 * The number of waiting streams that one iteration resumes. A small number keeps iterations short,
 * which matters because a newly arrived request may have to wait for the current iteration to end.
 */
export const STREAMS_PER_ITERATION = 2;
/**
 * The largest reply payload whose send may be chained to the next receive with IOSQE_IO_LINK. The
 * limit exists because a chained reply is first copied to another buffer.
 */
export const MAX_LINKED_REPLY_BYTES = 4096;
/** The requested SO_SNDBUF. The kernel doubles the value to allow for its own overhead. */
export const SEND_BUFFER_BYTES = 320 * 1024;
