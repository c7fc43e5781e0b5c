// The version numbers that the dmiod daemon and its client `dmio` report.

/**
 * The package version. test/unit/control/messages.test.ts checks that the value matches
 * package.json.
 */
export const VERSION = '0.1.0';

/**
 * The version of the control protocol. Increase this number if an old client and a new daemon would
 * misunderstand each other.
 */
export const PROTOCOL_VERSION = 1;
