// The version numbers that the dmiod daemon and its client `dmio` report.

/** The package version. test/unit/repository/release.test.ts lists the files that repeat it. */
export const VERSION = '1.0.0-rc.3';

/**
 * The version of the control protocol. Increase this number if an old client and a new daemon would
 * misunderstand each other.
 */
export const PROTOCOL_VERSION = 1;
