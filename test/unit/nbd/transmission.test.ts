/*
 * Tests two tables of the NBD transmission phase: the mapping from errno values to NBD error codes,
 * and the flags that each command accepts.
 */

import { ERRNO } from '../../../core/base/errno.ts';
import { REPLY_STYLE } from '../../../core/nbd/chunk.ts';
import { toNbdError } from '../../../core/nbd/errno.ts';
import { COMMAND, COMMAND_FLAG, getConstantName, NBD_ERROR } from '../../../core/nbd/proto.ts';
import { getAllowedFlags } from '../../../core/nbd/transmission.ts';

const { READ, WRITE, TRIM, WRITE_ZEROES } = COMMAND;
const { DF, FAST_ZERO } = COMMAND_FLAG;

describe('the wire code of an errno', () => {
  it.each([
    ['EACCES', 'EPERM', WRITE, 0],
    ['EROFS', 'EPERM', WRITE, 0],
    ['ENXIO', 'EIO', WRITE, 0],
    ['ETIMEDOUT', 'EIO', WRITE, 0],
    ['EDQUOT', 'ENOSPC', WRITE, 0],
    ['EFBIG', 'ENOSPC', WRITE, 0],
    // These codes are sent only if the request used the flag that they belong to.
    ['EOPNOTSUPP', 'ENOTSUP', WRITE_ZEROES, FAST_ZERO],
    ['EOPNOTSUPP', 'EINVAL', WRITE_ZEROES, 0],
    ['EOPNOTSUPP', 'EINVAL', TRIM, FAST_ZERO],
    ['EOVERFLOW', 'EOVERFLOW', READ, DF],
    ['EOVERFLOW', 'EINVAL', READ, 0],
  ] as const)('%s is %s', (errno, expected, type, flags) => {
    expect(getConstantName(NBD_ERROR, toNbdError(ERRNO[errno], type, flags))).toBe(expected);
  });

  it('is defined by the protocol for every errno', () => {
    const codes = Array.from({ length: 200 }, (_, errno) =>
      toNbdError(errno, WRITE_ZEROES, FAST_ZERO),
    );
    const known: readonly number[] = Object.values(NBD_ERROR);
    expect(codes.filter((code) => !known.includes(code))).toEqual([]);
  });
});

// Flag letters: F is FUA, N is NO_HOLE, D is DF, 1 is REQ_ONE, Z is FAST_ZERO, and P is
// PAYLOAD_LEN.
it.each([
  ['READ', 'F', 'FD', 'FD'],
  ['WRITE', 'F', 'F', 'FP'],
  ['FLUSH', 'F', 'F', 'F'],
  ['TRIM', 'F', 'F', 'F'],
  ['CACHE', 'F', 'F', 'F'],
  ['WRITE_ZEROES', 'FNZ', 'FNZ', 'FNZ'],
  ['BLOCK_STATUS', 'F1', 'F1', 'F1P'],
] as const)(
  '%s accepts the flags %s with simple, %s with structured and %s with extended replies',
  (name, ...expected) => {
    const formatFlags = (bits: number): string =>
      ['F', 'N', 'D', '1', 'Z', 'P'].filter((_, bit) => (bits & (1 << bit)) !== 0).join('');
    const styles = [REPLY_STYLE.SIMPLE, REPLY_STYLE.STRUCTURED, REPLY_STYLE.EXTENDED];
    expect(styles.map((style) => formatFlags(getAllowedFlags(COMMAND[name], style)))).toEqual(
      expected,
    );
  },
);
