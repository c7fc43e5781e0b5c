/*
 * The server's side of the write verifier, which is modeled on that of NFS (RFC 1813, section 3.3.7).
 *
 * A client that reconnects and finds the same verifier may assume that the server still has every
 * write that it has acknowledged. A verifier therefore belongs to one start of an export, and passes
 * to the next daemon only through a stop whose final sync has succeeded.
 */

/** One start of an export, which is compared by identity. */
interface StartedExport {
  readonly name: string;
}

/** The verifiers of one daemon process. */
export class WriteVerifiers {
  /** The verifiers from the previous daemon. Their stored copy must already be durably deleted. */
  readonly inherited = new Map<string, string>();
  /** The verifiers to store for the next daemon, by export name. */
  readonly kept = new Map<string, string>();
  private readonly current = new WeakMap<StartedExport, string>();
  private readonly createId: () => string;

  constructor(createId: () => string) {
    this.createId = createId;
  }

  get(started: StartedExport): string {
    const verifier = this.find(started) ?? this.createId();
    this.inherited.delete(started.name);
    this.current.set(started, verifier);
    return verifier;
  }

  onStopped(started: StartedExport, isSynced: boolean): void {
    const verifier = this.find(started);
    if (isSynced && verifier !== undefined) this.kept.set(started.name, verifier);
  }

  private find(started: StartedExport): string | undefined {
    return this.current.get(started) ?? this.inherited.get(started.name);
  }
}
