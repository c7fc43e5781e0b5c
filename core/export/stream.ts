/*
 * The interface between an NBD session (session.ts), which handles the requests of one connection,
 * and the transport that moves that connection's bytes over a Node.js socket or io_uring.
 */

/**
 * The transport as the session sees it. The session may make these calls from inside any of its
 * methods.
 */
export interface SessionStream {
  /** Called when `session.replies` changes from empty to non-empty. */
  onRepliesReady(): void;
  /** Called when a blocked session can consume input again. */
  onInputResumed(): void;
  /**
   * Called once, when the session ends. `failure` describes the error, or is empty if there is none
   * to report, as after DISC or the end of the input.
   */
  onSessionEnded(failure: string): void;
  /**
   * True if the client has closed both directions of the connection, even if some of its bytes are
   * still unread. A client that has only shut down its sending side has not hung up.
   */
  readonly hasClientHungUp: boolean;
}
