// The assertion helper and the coverage statistics of the NBD fuzzer.

/** A violation of a property that must hold for every input. */
class FuzzFailure extends Error {
  override readonly name = 'FuzzFailure';
}

/** Throws a `FuzzFailure` with `message` unless `condition` holds. */
export function assertThat(condition: boolean, message: string): asserts condition {
  if (!condition) throw new FuzzFailure(message);
}

/**
 * Counts how often the fuzzer reached each labeled situation, so that tests can verify its
 * coverage.
 */
export class FuzzStats {
  /** The number of bytes fed to the server or client under test. */
  bytes = 0;
  /** The number of connections. */
  streams = 0;
  readonly coverage = new Map<string, number>();

  count(label: string): void {
    this.coverage.set(label, (this.coverage.get(label) ?? 0) + 1);
  }
}
