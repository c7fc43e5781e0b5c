/*
 * Sample device-mapper tables for parse.test.ts. Each line of a table has the form "START LENGTH
 * TARGET ARGS...", in 512-byte sectors. The targets take the same arguments as in the kernel. A
 * device can also be an NBD URI, or `dm:NAME` for another device of the same daemon. The maximum
 * device size is 2^44 - 1 = 17592186044415 sectors, so that byte offsets stay below 2^53. To test a
 * new parsing rule, add an entry here.
 */

/** Tables that the parser must accept, each with its canonical form. */
export const VALID: Readonly<Record<string, readonly [text: string, formatted: string]>> = {
  'one line': ['0 8 zero', '0 8 zero\n'],
  'two lines': ['0 8 zero\n8 8 error\n', '0 8 zero\n8 8 error\n'],
  'blank lines and comments': ['\n  # a table\n\n0 8 zero\n\t#end\n\n', '0 8 zero\n'],
  'any whitespace': ['\t0   8\tzero  \r\n', '0 8 zero\n'],
  linear: ['0 100 linear /dev/a 24', '0 100 linear /dev/a 24\n'],
  'a path with a space': ['0 1 linear /srv/my\\ disk 0', '0 1 linear /srv/my\\ disk 0\n'],
  'a path with a backslash': ['0 1 linear a\\\\b 0', '0 1 linear a\\\\b 0\n'],
  'a path with a needless backslash': ['0 1 linear \\a\\b 0', '0 1 linear ab 0\n'],
  'a path with #': ['0 1 linear a#b 0', '0 1 linear a#b 0\n'],
  'a URI': ['0 1 linear nbd://host/a 0', '0 1 linear nbd://host/a 0\n'],
  'another device': ['0 1 linear dm:base 0', '0 1 linear dm:base 0\n'],
  striped: ['0 24 striped 2 4 /dev/a 7 /dev/b 0', '0 24 striped 2 4 /dev/a 7 /dev/b 0\n'],
  'striped with one stripe': ['0 12 striped 1 12 /dev/a 0', '0 12 striped 1 12 /dev/a 0\n'],
  'delay with one setting for all operations': [
    '0 8 delay /dev/a 5 500',
    '0 8 delay /dev/a 5 500\n',
  ],
  'delay with separate read and write settings': [
    '0 8 delay a 0 0 b 2 30',
    '0 8 delay a 0 0 b 2 30\n',
  ],
  'delay with separate read, write and flush settings': [
    '0 8 delay a 0 0 a 0 30 b 1 2',
    '0 8 delay a 0 0 a 0 30 b 1 2\n',
  ],
  'flakey without features': [
    '0 8 flakey /dev/a 3 10 5',
    '0 8 flakey /dev/a 3 10 5 2 error_reads error_writes\n',
  ],
  'flakey with features': [
    '0 8 flakey a 0 0 5 6 corrupt_bio_byte 32 r 1 0 drop_writes',
    '0 8 flakey a 0 0 5 6 drop_writes corrupt_bio_byte 32 r 1 0\n',
  ],
  'flakey that only fails writes': [
    '0 8 flakey a 0 1 5 1 error_writes',
    '0 8 flakey a 0 1 5 1 error_writes\n',
  ],
  'flakey with random corruption': [
    '0 8 flakey a 0 1 5 5 error_reads random_write_corrupt 1000 random_read_corrupt 1000000000',
    '0 8 flakey a 0 1 5 5 error_reads random_read_corrupt 1000000000 random_write_corrupt 1000\n',
  ],
  dust: ['0 8 dust /dev/a 0 4096', '0 8 dust /dev/a 0 4096\n'],
  'leading zeros': ['00 08 zero', '0 8 zero\n'],
  'the maximum device size': ['0 17592186044415 zero', '0 17592186044415 zero\n'],
};

/** Tables that the parser must reject, each with a part of the expected error message. */
export const INVALID: Readonly<Record<string, readonly [text: string, message: string]>> = {
  'an empty table': ['', 'expected at least one line of the form START LEN TARGET ARGS...'],
  'only a comment': ['# 0 8 zero', 'the table is empty'],
  'too few words': ['0 8', 'table line 1: expected START LEN TARGET ARGS...'],
  'a first target that does not start at 0': [
    '8 8 zero',
    'line 1: gap before sector 8: the first target must start at 0',
  ],
  'a gap': ['0 8 zero\n9 8 zero', 'line 2: gap before sector 9: the previous target ends at 8'],
  'an overlap': ['0 8 zero\n\n7 8 zero', 'line 3: the target starts at 7 and overlaps'],
  'a length of 0': ['0 0 zero', 'the length must be at least 1 sector'],
  'a start that is not a number': [
    '0x 8 zero',
    'the start must be a whole number of sectors, got "0x"',
  ],
  'a fractional length': ['0 8.5 zero', 'the length must be a whole number of sectors, got "8.5"'],
  'a target of 2^53 bytes': [
    '0 17592186044416 zero',
    'the length must be at most 17592186044415, got 17592186044416',
  ],
  'targets that add up to 2^53 bytes': [
    '0 17592186044415 zero\n17592186044415 1 zero',
    'beyond the maximum device size',
  ],
  'an unknown target': ['0 8 stripe', 'line 1: unknown target "stripe" (known: delay, dust'],
  'arguments for zero': ['0 8 zero 1', 'the zero target takes no arguments, got 1'],
  'arguments for error': ['0 8 error a b', 'the error target takes no arguments, got 2'],
  'linear without offset': ['0 8 linear a', 'linear takes 2 arguments (DEV OFFSET), got 1'],
  'linear with too many arguments': [
    '0 8 linear a 0 1',
    'linear takes 2 arguments (DEV OFFSET), got 3',
  ],
  'linear with a bad offset': [
    '0 8 linear /dev/a 1k',
    'the offset on /dev/a must be a whole number of sectors, got "1k"',
  ],
  'a length that stripes do not divide': [
    '0 25 striped 2 4 a 0 b 0',
    'not a multiple of 2 stripes',
  ],
  'no stripes': ['0 8 striped 0 4', 'striped needs 1 to 64 stripes, got 0'],
  'stripes without a chunk': ['0 8 striped 2', 'striped takes #STRIPES CHUNK_SECTORS'],
  'a chunk size of 0': ['0 8 striped 1 0 a 0', 'the chunk size must be at least 1'],
  'too few stripes': ['0 8 striped 2 4 a 0', '(4 arguments), got 2'],
  'delay with 4 arguments': ['0 8 delay a 0 1 b', 'delay takes 3, 6 or 9 arguments'],
  'delay with a fraction': [
    '0 8 delay a 0 1.5',
    'the delay in milliseconds must be a whole number, got "1.5"',
  ],
  'flakey with both intervals 0': ['0 8 flakey a 0 0 0', 'intervals must not both be 0'],
  'flakey with too few arguments': ['0 8 flakey a 0 1', 'flakey takes at least 4 arguments'],
  'flakey with a wrong count': ['0 8 flakey a 0 1 1 2 drop_writes', 'is 2, but 1 arguments follow'],
  'flakey with an unknown feature': ['0 8 flakey a 0 1 1 1 lose_writes', 'unknown flakey feature'],
  'flakey that drops and fails': [
    '0 8 flakey a 0 1 1 2 drop_writes error_writes',
    'drop_writes and error_writes are mutually exclusive',
  ],
  'flakey that drops and corrupts': [
    '0 8 flakey a 0 1 1 6 drop_writes corrupt_bio_byte 1 w 0 0',
    'drop_writes and corrupt_bio_byte for writes are mutually exclusive',
  ],
  'flakey with a feature twice': ['0 8 flakey a 0 1 1 2 error_reads error_reads', 'given twice'],
  'flakey with byte 0': ['0 8 flakey a 0 1 1 5 corrupt_bio_byte 0 r 0 0', 'must be at least 1'],
  'flakey with a value too large': [
    '0 8 flakey a 0 1 1 5 corrupt_bio_byte 1 r 256 0',
    'at most 255, got 256',
  ],
  'flakey with an invalid direction': [
    '0 8 flakey a 0 1 1 5 corrupt_bio_byte 1 x 1 0',
    'must be r or w',
  ],
  'flakey with an incomplete feature': [
    '0 8 flakey a 0 1 1 4 corrupt_bio_byte 1 r 1',
    'takes 4 arguments',
  ],
  'flakey with a probability above 1': [
    '0 8 flakey a 0 1 1 2 random_read_corrupt 1000000001',
    '0 to 1000000000',
  ],
  'dust without a block size': ['0 8 dust a 0', 'dust takes 3 arguments (DEV OFFSET BLOCK_BYTES)'],
  'dust with a block size that is not a power of two': [
    '0 8 dust a 0 1000',
    'the block size must be a power of two from 512',
  ],
  'a backslash at the end': ['0 8 linear /dev/a\\', 'ends with a backslash'],
};
