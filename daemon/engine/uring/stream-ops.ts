/*
 * The io_uring operations of a stream (the connection of one NBD client, stream.ts). Each class
 * forwards its completion to a method of the stream. A result is a byte count or a negative errno.
 */

import { RingOp } from './ring.ts';

export interface StreamOpOwner {
  /**
   * `mayBeStale` is true if the previous receive filled its buffer. The data may then have been
   * waiting in the socket while other clients were served.
   */
  onReceived(result: number, mayBeStale: boolean): void;
  onSent(result: number): void;
  onLinkedSendFailed(result: number): void;
  onCancelled(result: number): void;
}

abstract class StreamOp extends RingOp {
  protected readonly owner: StreamOpOwner;

  constructor(owner: StreamOpOwner) {
    super();
    this.owner = owner;
  }
}

/** Receives requests or payload from the client. */
export class RecvOp extends StreamOp {
  /** The size of the buffer of the current receive, in bytes. */
  capacity = 0;
  /** True if the previous receive filled its buffer, and so may have left data in the socket. */
  private wasFull = false;

  onComplete(result: number): void {
    const mayBeStale = this.wasFull;
    this.wasFull = result === this.capacity;
    this.owner.onReceived(result, mayBeStale);
  }
}

/** Sends replies to the client. */
export class SendOp extends StreamOp {
  onComplete(result: number): void {
    this.owner.onSent(result);
  }
}

/**
 * Sends a reply that is linked to the next receive (IOSQE_IO_LINK). Completes only if the send
 * fails.
 */
export class LinkedSendOp extends StreamOp {
  onComplete(result: number): void {
    this.owner.onLinkedSendFailed(result);
  }
}

/** Cancels the receive that was linked to a failed send. */
export class CancelOp extends StreamOp {
  onComplete(result: number): void {
    this.owner.onCancelled(result);
  }
}
