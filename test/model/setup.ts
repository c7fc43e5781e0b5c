// The configuration that a seed chooses for its whole run.

export interface Setup {
  readonly engine: 'auto' | 'node';
  /** True if the daemons reach each other over TCP with a pre-shared key. */
  readonly hasTls: boolean;
}

/** Returns the setup of a seed. The seeds 1 to 3 together have every value of every setting. */
export function chooseSetup(seed: number): Setup {
  return {
    engine: seed % 3 === 0 ? 'node' : 'auto',
    hasTls: seed % 2 === 1,
  };
}
