// Tests the generic netlink encoder and parser against byte strings that follow linux/netlink.h,
// linux/genetlink.h and linux/nbd-netlink.h.
import {
  encodeGetFamily,
  parseNetlinkReply,
  encodeReconfigure,
} from '../../../daemon/nbd/attach/netlink.ts';

it.each<[string, Uint8Array, string]>([
  [
    'encodes a request for the ID of a family',
    encodeGetFamily('nbd'),
    // Length 28, GENL_ID_CTRL, REQUEST|ACK, sequence 1, pid 0; GETFAMILY v1; FAMILY_NAME "nbd\0".
    '1c000000 1000 0500 01000000 00000000 03010000 08000200 6e626400',
  ],
  [
    'encodes a reconfigure request with an index and timeouts',
    encodeReconfigure(0x1d, { index: 3, timeoutSeconds: 10, deadSeconds: 300 }),
    '34000000 1d00 0500 01000000 00000000 03010000 08000100 03000000 0c000400 0a00000000000000 0c000800 2c01000000000000',
  ],
  [
    'nests sockets as SOCKETS { ITEM { FD 20 } ITEM { FD 21 } }',
    encodeReconfigure(1, { index: 3, sockets: [20, 21] }),
    '38000000 0100 0500 01000000 00000000 03010000 08000100 03000000 1c000780 0c000180 08000100 14000000 0c000180 08000100 15000000',
  ],
  [
    'encodes a new size as a u64 after the index',
    encodeReconfigure(1, { index: 2, sizeBytes: 2 ** 33 }),
    '28000000 0100 0500 01000000 00000000 03010000 08000100 02000000 0c000200 0000000002000000',
  ],
])('%s', (_, message, bytes) => {
  expect(Buffer.from(message).toString('hex')).toBe(bytes.replaceAll(' ', ''));
});

it('parses the errno and the family ID, also from several messages in one datagram', () => {
  /** Returns an NLMSG_ERROR message in hex. An errno of 0 makes it an acknowledgment. */
  const errorMessage = (errno: number): string => {
    const code = Buffer.alloc(4);
    code.writeInt32LE(-errno);
    return `24000000020000000100000000000000${code.toString('hex')}${'00'.repeat(16)}`;
  };
  const text = '20000000 1000 0000 01000000 00000000 01020000 06000100 1d000000 04000300';
  const family = text.replaceAll(' ', '');
  expect(parseNetlinkReply(Buffer.from(errorMessage(22), 'hex'))).toEqual({
    errno: 22,
    family: undefined,
  });
  expect(parseNetlinkReply(Buffer.from(family + errorMessage(0), 'hex'))).toEqual({
    errno: 0,
    family: 0x1d,
  });
  expect(parseNetlinkReply(Buffer.from(family, 'hex'))).toEqual({ errno: undefined, family: 0x1d });
});

it('does not read past a message that is truncated or has a wrong length field', () => {
  for (const text of [
    '',
    '24',
    '00000000',
    'ff000000' + '0200' + '00'.repeat(20),
    '00'.repeat(64),
  ]) {
    expect(parseNetlinkReply(Buffer.from(text, 'hex'))).toEqual({
      errno: undefined,
      family: undefined,
    });
  }
});
