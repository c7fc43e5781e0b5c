export interface HostCheck {
  readonly name: string;
  /**
   * `bad` means that a feature does not work on this host, and `warn` that dmiod works with
   * limitations.
   */
  readonly verdict: 'ok' | 'warn' | 'bad';
  readonly finding: string;
  /** Advice on fixing the problem, or null if the check passed. */
  readonly remedy: string | null;
}
