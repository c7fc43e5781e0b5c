// Tests how a device record stores a `DeviceSpec`.
import { createForwardSpec, createLinearSpec } from '../../../daemon/state/spec/spec.ts';
import { parseDeviceFile } from '../../../daemon/state/device-record.ts';

const MIRROR = {
  kind: 'mirror',
  sectors: 2048,
  regionSectors: 64,
  metadata: { mode: 'native' },
  legs: ['/a', '/my file'],
} as const;

function loadRecord(fields: object): ReturnType<typeof parseDeviceFile> {
  const rest = { readOnly: false, mirrorUuid: null, legs: [], options: {}, keys: {} };
  return parseDeviceFile(JSON.stringify({ format: 3, name: 'd', ...rest, ...fields }), 'd');
}

const LINEAR = { ...createLinearSpec('/my file', 16), metadata: null };

it.each([MIRROR, LINEAR])('loads the stored spec %j', (spec) => {
  expect(loadRecord({ spec }).spec).toEqual({ ...spec, metadata: undefined });
});

it.each([
  { ...MIRROR, kind: 'raid5' },
  { ...MIRROR, regionSectors: 65 },
  { ...MIRROR, legs: [] },
  { ...MIRROR, sectors: 0 },
  { ...LINEAR, legs: ['/a', '/b'] },
  { ...createForwardSpec(16), metadata: null },
])('refuses the stored spec %j', (spec) => {
  expect(() => loadRecord({ spec })).toThrow('spec');
});

it('says that a record with a table comes from another version', () => {
  expect(() => loadRecord({ format: 2, table: ['0 8 linear /a 0'] })).toThrow(
    'has format version 2, which dmiod',
  );
});
