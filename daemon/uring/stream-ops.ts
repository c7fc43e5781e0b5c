import { RingOp } from './ring.ts';

/** The client whose operations these are. */
export interface StreamOpOwner {
  /** `isOld`: it may have been in the socket while others were answered. */
  onReceived(result: number, mayBeStale: boolean): void;
  onSent(result: number): void;
  onLinkedSendFailed(result: number): void;
  onCancelled(result: number): void;
}

export class RecvOp extends RingOp {
  /** Bytes that it has room for. */
  capacity = 0;
  private readonly owner: StreamOpOwner;
  /** The last one took all it could: there may have been more. */
  private wasFull = false;

  constructor(owner: StreamOpOwner) {
    super();
    this.owner = owner;
  }

  onComplete(result: number): void {
    const mayBeStale = this.wasFull;
    this.wasFull = result === this.capacity;
    this.owner.onReceived(result, mayBeStale);
  }
}

export class SendOp extends RingOp {
  private readonly owner: StreamOpOwner;

  constructor(owner: StreamOpOwner) {
    super();
    this.owner = owner;
  }

  onComplete(result: number): void {
    this.owner.onSent(result);
  }
}

/** A reply with a receive behind it: it ends only if it fails. */
export class LinkedSendOp extends RingOp {
  private readonly owner: StreamOpOwner;

  constructor(owner: StreamOpOwner) {
    super();
    this.owner = owner;
  }

  onComplete(result: number): void {
    this.owner.onLinkedSendFailed(result);
  }
}

/** Takes an operation back that a shutdown of the socket does not end. */
export class CancelOp extends RingOp {
  private readonly owner: StreamOpOwner;

  constructor(owner: StreamOpOwner) {
    super();
    this.owner = owner;
  }

  onComplete(result: number): void {
    this.owner.onCancelled(result);
  }
}
