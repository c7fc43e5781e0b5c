/** Something that no stream of bytes may bring about. */
class FuzzFailure extends Error {
  override readonly name = 'Finding';
}

export function assertThat(condition: boolean, message: string): asserts condition {
  if (!condition) throw new FuzzFailure(message);
}

/** How often a story came by which place: a fuzzer that never gets anywhere finds nothing either. */
export class FuzzStats {
  /** Bytes given to the end under test. */
  bytes = 0;
  /** Connections. */
  streams = 0;
  readonly coverage = new Map<string, number>();

  count(label: string): void {
    this.coverage.set(label, (this.coverage.get(label) ?? 0) + 1);
  }
}
