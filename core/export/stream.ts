/** What a session asks of the stream it lives on. May be called from inside any session method. */
export interface SessionStream {
  /** Replies wait in `session.replies`; called when there were none before. */
  onRepliesReady(): void;
  /** A session that took less than it was given will take more. */
  onInputResumed(): void;
  /** The last word: `failure` is empty after DISC or the end of input, else one sentence. */
  onSessionEnded(failure: string): void;
  /** The client has closed both ways, whatever of its bytes is unread. One that only sends no more is still there. */
  readonly hasClientHungUp: boolean;
}
