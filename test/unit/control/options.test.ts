// Tests the declarations of the device options, and the superblock bytes of the safety options.
import { encodeSafetyOptions, OPTION_LIST, resolveOptions } from '../../../core/control/options.ts';
import { NO_OPTION_CODES } from '../../../core/mirror/format/superblock.ts';

it.each(OPTION_LIST)('$name has a consistent declaration', (option) => {
  const { type, change, needs, superblockByte } = option;
  expect(type.parse(option.default)).toEqual(option.default);
  if (superblockByte === undefined) return;
  expect(change).toBe('live');
  expect(['writable-device', 'writable-mirror', 'checksums']).toContain(needs);
  expect(type.choices).toBeDefined();
  expect(superblockByte).toBeLessThan(NO_OPTION_CODES.length);
  expect(OPTION_LIST.filter((other) => other.superblockByte === superblockByte)).toEqual([option]);
});

it('stores the safety options as format.md specifies, and preserves unknown bytes', () => {
  const options = { checksums: 'on', verifyReads: false, onPeerLoss: 'wait-for-fence' } as const;
  const codes = encodeSafetyOptions(options, NO_OPTION_CODES.with(15, 9));
  expect(codes).toEqual([2, 1, 2, ...NO_OPTION_CODES.slice(4), 9]);
  expect(resolveOptions({}, codes)).toEqual(options);
});

it('refuses an unknown stored value unless the option is overridden', () => {
  expect(() => resolveOptions({}, [0, 0, 9])).toThrow('unknown value for on-peer-loss');
  expect(resolveOptions({}, [0, 0, 9], { onPeerLoss: 'wait-for-fence' })).toEqual({
    onPeerLoss: 'wait-for-fence',
  });
});
